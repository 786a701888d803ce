//! Applies a process's [`EffectiveSettings`] to what its session has stored, and publishes the warnings about them.
//!
//! A restriction moves the waiting questions to the terminal, and later events leave out a task that was masked
//! differently. A disconnected session dismisses its questions and takes no answers. It publishes one
//! `hook-disconnected`, and later its `session.ended`, with the reason `killed` if Codex has reloaded its hooks
//! meanwhile.

use super::{LockedSession, OpenQuestion, QuestionEnd, QuestionStage, error_event};
use crate::coding_agents::hook::backlog::lower_event;
use crate::coding_agents::hook::content_filter::ContentPolicy;
use crate::coding_agents::hook::effective_settings::{EffectiveSettings, unset_secret_variables};
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput};
use crate::relay::event::Capture;

const SETTINGS_CHANGED: &str = "the hooks' settings have changed";

impl LockedSession<'_> {
    /// Returns the earliest time at which the agent can have loaded this session's commands, if a hook has stored it.
    pub(crate) const fn commands_loaded_ms(&self) -> Option<u64> {
        self.state.commands_loaded_ms
    }

    /// Returns [`Self::commands_loaded_ms`] of the session's startup, if its command had been replaced by then.
    pub(crate) const fn replaced_command_loaded_ms(&self) -> Option<u64> {
        self.state.replaced_command_loaded_ms
    }

    /// Stores when a hook's agent loaded its commands, and [restricts](Self::restrict) the session.
    pub(crate) fn restrict_for_hook(
        &mut self,
        input: &HookInput<'_>,
        settings: &EffectiveSettings,
        loaded_ms: Option<u64>,
    ) {
        self.state.commands_loaded_ms = loaded_ms.or(self.state.commands_loaded_ms);
        if input.is_startup() {
            self.state.replaced_command_loaded_ms = loaded_ms.filter(|_| settings.is_command_replaced);
        }

        // A session that is resumed after its end gets a warning and an end again.
        if settings.disconnection.is_some() && input.name == "SessionStart" && self.state.has_ended {
            self.state.has_ended = false;
            self.state.disconnected_ms = None;
        }
        self.restrict(settings);
    }

    /// Keeps later events from repeating content that the `settings` no longer allow.
    pub(crate) fn restrict(&mut self, settings: &EffectiveSettings) {
        self.forget_task_with_other_masks(settings);
        let Some(restricted_ms) = settings.restricted_ms else { return };

        if settings.policy.question_filter().level == Capture::None {
            self.state.questions.iter_mut().for_each(|open| Capture::None.as_str().clone_into(&mut open.event.capture));
        }

        let Some(disconnection) = settings.disconnection else {
            // A listener would publish their text again after an outage.
            return self.withdraw_questions(|open| open.asked_ms <= restricted_ms);
        };
        if self.state.disconnected_ms.replace(restricted_ms) == Some(restricted_ms) {
            return;
        }

        self.dismiss_questions(OpenQuestion::is_unanswered);
        self.state.run = None;
        self.state.subagent_runs.clear();
        self.state.forget_work();
        if !self.state.has_ended {
            let warning = warning("hook-disconnected", disconnection.kind, disconnection.message, &settings.policy);
            self.emit_event(&warning);
        }
        self.is_changed = true;
    }

    /// Removes the content of the unsaved events and questions, if the `latest` settings have a restriction that the
    /// `used` ones lacked. These events can be later than the change, so the backlog's restriction would miss them.
    pub(crate) fn restrict_unsaved_events(&mut self, used: &EffectiveSettings, latest: &EffectiveSettings) {
        if latest.restricted_ms <= used.restricted_ms {
            return;
        }

        self.withdraw_questions(|_| true);
        let level = latest.policy.event_filter().level.min(Capture::Metadata);
        self.events.iter_mut().for_each(|event| *event = lower_event(event, level));
    }

    /// After a change of the installation, forgets the task unless it was masked as the `settings` would mask it.
    pub(crate) fn forget_task_with_other_masks(&mut self, settings: &EffectiveSettings) {
        let masks = settings.policy.masks_digest();
        let is_outdated = settings.has_installation_changed && self.state.masks.as_ref() != Some(&masks);

        if is_outdated && self.state.task.take().is_some() {
            self.is_changed = true;
        }
        self.own_masks = Some(masks);
    }

    /// Leaves the questions that await an answer and meet a `condition` to the terminal, without publishing their text.
    pub(crate) fn withdraw_questions(&mut self, condition: impl Fn(&OpenQuestion) -> bool) {
        self.withdraw_questions_because(SETTINGS_CHANGED, condition);
    }

    /// Works like [`Self::withdraw_questions`], with another `reason` than changed settings.
    pub(super) fn withdraw_questions_because(&mut self, reason: &str, condition: impl Fn(&OpenQuestion) -> bool) {
        let found = self.questions().iter().filter(|open| open.awaits_answer() && condition(open));

        for (id, stage) in found.map(|open| (open.id.clone(), open.stage)).collect::<Vec<_>>() {
            let end = if stage == QuestionStage::Queued { QuestionEnd::Dismissed } else { QuestionEnd::HandedOver };
            self.close_question(&id, &end(reason));
            self.is_changed = true;
        }
    }

    /// Adds a warning that names the unset variables of `--secret-env`, unless the session has had it.
    /// Codex's daemon has the environment in which it was started, so it can lack a variable that the user's shell has.
    pub(crate) fn warn_about_unset_secrets(&mut self, settings: &EffectiveSettings) {
        let mut unset: Vec<String> = unset_secret_variables(&settings.command).cloned().collect();
        unset.retain(|name| !self.state.unset_secrets.contains(name));
        if unset.is_empty() {
            return;
        }

        let names = unset.join(",");
        let message = format!(
            "--secret-env cannot mask {names}, which the agent's environment lacks. Set it, and restart the agent or \
             Codex's daemon"
        );
        let warning = warning("hook-secret-unset", "secret_unset", &message, &settings.policy);
        self.emit_event(&DraftEvent { subject: Some(names), ..warning });
        self.state.unset_secrets.extend(unset);
    }
}

/// Returns an `error.raised` event. Its message is ours, so it has the level of questions, which shows it by default.
fn warning(code: &str, kind: &str, message: &str, policy: &ContentPolicy) -> DraftEvent {
    error_event(code, kind, message, policy.question_filter())
}
