//! Follows the stage of each of a directory's sessions, and lists each stage's sessions by recency.
//!
//! An *abandoned* session counts as ended until its next event (`relay/owner/abandoned_sessions.rs`).

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use super::recency::RecencyList;
use crate::ops::principals::SessionStage;
use crate::relay::event::{Event, Scope};

#[derive(Debug, Clone, Copy, Default)]
struct SessionProgress {
    has_ended: bool,
    open_questions: u16,
    is_abandoned: bool,
    tick: u64,
    /// The Unix time of the last event, in seconds. `None` if the clock was not set then.
    written_at: Option<NonZeroU32>,
}

impl SessionProgress {
    fn after_event(self, event: &Event<'_>) -> Self {
        let open = |open_questions| Self { has_ended: false, open_questions, ..self };
        match event.kind() {
            "session.ended" => Self { has_ended: true, open_questions: 0, ..self },
            "attention.requested" => open(self.open_questions.saturating_add(1)),
            // `attention.answered` precedes `attention.resolved`, so it would count a question twice.
            kind if matches!(kind, "attention.resolved" | "attention.timeout") || event.is_dismissal() => {
                Self { open_questions: self.open_questions.saturating_sub(1), ..self }
            }
            _ if event.scope() == Scope::Command => self,
            _ => open(self.open_questions),
        }
    }

    const fn stage(self) -> SessionStage {
        match self {
            Self { has_ended: true, .. } | Self { is_abandoned: true, .. } => SessionStage::Ended,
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
    /// The ticks and slots of the abandoned sessions. They are in no list, because inserting an old tick into a
    /// list takes linear time.
    abandoned: BTreeSet<(u64, u32)>,
    /// The Unix time that new events get, in seconds.
    clock: Option<NonZeroU32>,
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
        let progress = SessionProgress { is_abandoned: false, tick, written_at: self.clock, ..progress };
        self.replace(slot, progress);
    }

    #[inline]
    fn replace(&mut self, slot: u32, progress: SessionProgress) {
        self.remove(slot);
        if progress.is_abandoned {
            self.abandoned.insert((progress.tick, slot));
        } else {
            self.lists[progress.stage() as usize].insert(slot, progress.tick);
        }
        self.sessions[slot as usize] = Some(progress);
    }

    pub(super) fn remove(&mut self, slot: u32) {
        let Some(progress) = self.sessions.get_mut(slot as usize).and_then(Option::take) else { return };
        if progress.is_abandoned {
            self.abandoned.remove(&(progress.tick, slot));
        } else {
            self.lists[progress.stage() as usize].remove(slot);
        }
    }

    pub(super) fn set_clock(&mut self, unix_seconds: u32) {
        self.clock = NonZeroU32::new(unix_seconds);
    }

    /// Marks a session as abandoned or not. `is_abandoned` gets the seconds since the session's last event. Returns
    /// whether the stage has changed.
    pub(super) fn check_abandoned(&mut self, slot: u32, is_abandoned: impl FnOnce(u32) -> bool) -> bool {
        let (Some(Some(progress)), Some(now)) = (self.sessions.get_mut(slot as usize), self.clock) else {
            return false;
        };

        // An unknown or future time counts from now.
        let written_at = progress.written_at.map_or(now, |at| at.min(now));
        progress.written_at = Some(written_at);

        let is_abandoned = !progress.has_ended && is_abandoned(now.get() - written_at.get());
        if is_abandoned == progress.is_abandoned {
            return false;
        }

        let progress = SessionProgress { is_abandoned, ..*progress };
        self.replace(slot, progress);
        true
    }

    pub(super) fn stage_of_session(&self, slot: u32) -> SessionStage {
        self.sessions[slot as usize].unwrap_or_default().stage()
    }

    /// Returns the tick and slot of a stage's least recently written session.
    pub(super) fn oldest_session_in_stage(&self, stage: SessionStage) -> Option<(u64, u32)> {
        let listed = self.lists[stage as usize].slots_oldest_first().next();
        if stage != SessionStage::Ended || self.abandoned.is_empty() {
            return listed;
        }

        listed.into_iter().chain(self.abandoned.first().copied()).min()
    }
}
