//! Carries out `control.cancel` (AEP-0004) through Codex's daemon, for the session's listener.
//!
//! Accepting a command only marks turns in the session's state. They are stopped afterwards and without any lock,
//! because the daemon runs the `Interrupt` hook before it responds.
//!
//! Each turn is announced with `x.aep-relay.run.cancellable`, and the listener reconnects after any outage while it
//! runs. A stopped turn ends with `run.cancelled`, which has `"by":"control"`. That event and `cancel-failed` have the
//! command's id as `cause`. A command for an ended run gets `control.rejected`, or the relay's `no-route` if the
//! session is idle or has ended. Repeating a recent command only repeats its acknowledgement.

use std::time::Duration;

use super::HookResult;
use super::codex_daemon::CodexDaemon;
use super::content_filter::ContentFilter;
use super::event_mapping::{DraftEvent, read_text_member};
use super::session::{DaemonTurn, LockedSession, SessionFiles, error_event};
use crate::cli::HookCommand;
use crate::wire::json::Value;

pub(super) const CANCEL: &str = "control.cancel";
/// The event by which the listener claims the session for a running turn.
pub(super) const CANCELLABLE: &str = "x.aep-relay.run.cancellable";
/// How long the daemon may take for a response. Other commands wait meanwhile, and their senders allow 10 seconds.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(8);

/// Marks the turns that the command with this `id` cancels. The error is the reason to reject it.
pub(super) fn accept_command(
    session: &mut LockedSession<'_>,
    command: Value<'_>,
    id: &str,
) -> Result<(), &'static str> {
    const NOT_RUNNING: &str = "the run has ended, or does not run in Codex's daemon";

    // A grant that allows only holds lets any command with this attribute through.
    if command.member("hold").is_some() {
        return Err("only a question can be held");
    }

    let run = match command.member("data").and_then(|data| read_text_member(data, "scope")).as_deref() {
        Some("run") => {
            Some(read_text_member(command, "run").or_else(|| session.turns().main_turn()).ok_or(NOT_RUNNING)?)
        }
        Some("session") => None,
        _ => return Err("data.scope must be run or session"),
    };
    if session.turns_mut().request_cancellation(run.as_deref(), id) { Ok(()) } else { Err(NOT_RUNNING) }
}

/// Stops the marked turns, their goal and their shell commands, and adds the outcomes to the backlog.
pub(super) fn stop_cancelled_turns(
    command: &HookCommand,
    files: &SessionFiles,
    filter: ContentFilter<'_>,
) -> HookResult<()> {
    let session = files.lock(false)?;
    let mut turns: Vec<DaemonTurn> = session.turns().active().filter(|turn| turn.awaits_stop).cloned().collect();
    if turns.is_empty() {
        return Ok(());
    }
    let socket = session.daemon_socket().map(ToOwned::to_owned).unwrap_or_default();
    drop(session);

    // The main agent goes first, because it would react to the end of a subagent.
    turns.sort_by_key(|turn| !turn.subagent.is_empty());
    let main_thread = files.session.strip_prefix(&command.session_prefix).unwrap_or(&files.session);
    let mut daemon = CodexDaemon::connect_to_cancel(&socket, DAEMON_TIMEOUT);

    for turn in &turns {
        let thread = if turn.subagent.is_empty() { main_thread } else { &turn.subagent };
        // The goal goes first, because it would start another turn if this one ended by itself meanwhile.
        let may_goal_continue =
            turn.subagent.is_empty() && !daemon.as_mut().is_ok_and(|daemon| daemon.pause_goal(thread).is_ok());
        let is_interrupted = daemon.as_mut().is_ok_and(|daemon| daemon.interrupt_turn(thread, &turn.id).is_ok());
        // An interrupt leaves shell commands running. Those of earlier turns, such as a server, must stay.
        let calls = files.lock(false)?.calls().codex_items_of_turn(&turn.id);
        let are_commands_ended =
            calls.is_empty() || daemon.as_mut().is_ok_and(|daemon| daemon.terminate_commands(thread, &calls).is_ok());

        let mut session = files.lock(false)?;
        let mut failure = (!are_commands_ended).then_some("Codex's daemon did not end the run's commands");
        if is_interrupted {
            session.complete_cancellation(&turn.id, filter.level.as_str());
            failure = failure.or(may_goal_continue.then_some("Codex's daemon did not pause the goal"));
        } else if session.turns_mut().abandon_cancellation(&turn.id) {
            failure = Some("Codex's daemon did not interrupt the run");
        }

        if let Some(message) = failure {
            session.emit_event(&failure_event(turn, message, filter));
        }
        session.save()?;
    }
    Ok(())
}

fn failure_event(turn: &DaemonTurn, message: &str, filter: ContentFilter<'_>) -> DraftEvent {
    let event = error_event("cancel-failed", "daemon_error", message, filter);
    DraftEvent { run: Some(turn.id.clone()), cause: turn.cancelled_by.clone(), ..event }
}
