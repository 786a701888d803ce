//! Follows the stage of each of a directory's sessions, and lists each stage's sessions by recency.

use super::recency::RecencyList;
use crate::ops::principals::SessionStage;
use crate::relay::event::{Event, Scope};

#[derive(Debug, Clone, Copy, Default)]
struct SessionProgress {
    has_ended: bool,
    open_questions: u16,
}

impl SessionProgress {
    fn after_event(self, event: &Event<'_>) -> Self {
        let open = |open_questions| Self { has_ended: false, open_questions };
        match event.kind() {
            "session.ended" => Self { has_ended: true, open_questions: 0 },
            "attention.requested" => open(self.open_questions.saturating_add(1)),
            // `attention.answered` precedes `attention.resolved`, so it would count a question twice.
            "attention.resolved" | "attention.timeout" => {
                Self { open_questions: self.open_questions.saturating_sub(1), ..self }
            }
            _ if event.scope() == Scope::Command => self,
            _ => open(self.open_questions),
        }
    }

    const fn stage(self) -> SessionStage {
        match self {
            Self { has_ended: true, .. } => SessionStage::Ended,
            Self { open_questions: 0, .. } => SessionStage::Open,
            _ => SessionStage::Asking,
        }
    }
}

/// The stages of one core's sessions, which are identified by their slots.
#[derive(Debug, Default)]
pub(super) struct StageLists {
    sessions: Vec<Option<SessionProgress>>,
    /// Indexed by [`SessionStage`].
    lists: [RecencyList; 3],
}

impl StageLists {
    /// Adds a session if it is new, and applies the event that gave it the tick `tick`.
    pub(super) fn apply_session_event(&mut self, slot: u32, tick: u64, event: Option<&Event<'_>>) {
        let index = slot as usize;
        if index >= self.sessions.len() {
            self.sessions.resize(index + 1, None);
        }
        let progress = match (self.sessions[index], event) {
            (Some(_), None) => return,
            (None, None) => SessionProgress::default(),
            (before, Some(event)) => before.unwrap_or_default().after_event(event),
        };
        self.remove(slot);
        self.lists[progress.stage() as usize].insert(slot, tick);
        self.sessions[index] = Some(progress);
    }

    pub(super) fn remove(&mut self, slot: u32) {
        if let Some(progress) = self.sessions.get_mut(slot as usize).and_then(Option::take) {
            self.lists[progress.stage() as usize].remove(slot);
        }
    }

    pub(super) fn stage_of_session(&self, slot: u32) -> SessionStage {
        self.sessions[slot as usize].unwrap_or_default().stage()
    }

    /// Returns the tick and slot of a stage's least recently written session.
    pub(super) fn oldest_session_in_stage(&self, stage: SessionStage) -> Option<(u64, u32)> {
        self.lists[stage as usize].slots_oldest_first().next()
    }
}
