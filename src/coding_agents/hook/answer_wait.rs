//! Waits for the answer that the session's listener stores in the session's file.

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use super::HookResult;
use super::session::{OpenQuestion, QuestionEnd, QuestionStage, SavedEvents, SessionFiles};

/// Why a question has no answer once its listener has exited.
pub(super) const STOPPED: &str = "the process that receives answers has stopped";

/// Waits until the listener closes a question, and returns the answer as JSON.
///
/// `end_elsewhere` receives whether the question is published. If it returns an end, this function closes the question
/// and puts those events in `saved`. The listener cannot do that, because it may be waiting for the relay.
pub(super) fn wait_for_answer(
    files: &SessionFiles,
    id: &str,
    mut end_elsewhere: impl FnMut(bool) -> Option<QuestionEnd<'static>>,
    saved: &mut SavedEvents,
    on_published: impl FnOnce(),
) -> HookResult<String> {
    let mut on_published = Some(on_published);
    let started = Instant::now();

    loop {
        thread::sleep(poll_interval(started));
        let end = end_elsewhere(on_published.is_none());
        let mut session = files.lock(false)?;
        if let Some(end) = end {
            session.close_question(id, &end);
            *saved = session.save()?;
        }

        match session.question(id) {
            Some(OpenQuestion { answer: Some(answer), .. }) => return Ok(answer.clone()),
            Some(OpenQuestion { stage: QuestionStage::Closed | QuestionStage::InTerminal, reason, .. }) => {
                return Err(question_left_to_terminal_error(reason));
            }
            None => return Err(question_left_to_terminal_error("the question was closed")),
            Some(_) if files.try_acquire_listener_lock()?.is_some() => {
                return Err(question_left_to_terminal_error(STOPPED));
            }
            Some(OpenQuestion { stage: QuestionStage::Published, .. }) => {
                if let Some(notify) = on_published.take() {
                    drop(session);
                    drop(files.acquire_question_confirmation_lock(id)?);
                    notify();
                }
            }
            Some(_) => {}
        }
    }
}

/// Returns how often a process that has been waiting since `started` reads the session's file. A wait can last for
/// hours, so the interval grows after the first minute.
pub(super) fn poll_interval(started: Instant) -> Duration {
    Duration::from_millis(if started.elapsed() < Duration::from_secs(60) { 20 } else { 100 })
}

/// Returns the error of a hook that leaves its question to the terminal.
pub(super) fn question_left_to_terminal_error(reason: &str) -> Box<dyn Error> {
    format!("no decision, so the agent asks in its terminal: {reason}").into()
}
