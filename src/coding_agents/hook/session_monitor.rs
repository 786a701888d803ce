//! The background process that reports the ends for which an agent runs no hook.
//!
//! A closed terminal kills an agent without a `SessionEnd`, and a failed turn of Codex has no `Stop`. So each session
//! has a monitor from its first prompt to its end. A reboot kills monitors too, so a new monitor first ends the
//! sessions that have lost both their agent and their monitor.
//!
//! While a question is open, the monitor also reports the user's input in the terminal.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;
use std::{io, thread};

use super::backlog_delivery::BacklogDelivery;
use super::content_filter::ContentPolicy;
use super::event_mapping::HookInput;
use super::process::{AgentProcess, SessionProcesses};
use super::session::{LockedSession, SessionFiles};
use super::user_presence::AgentTerminals;
use super::{HookResult, codex_subagent, watchdog};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::config::{Config, HookCommand};
use crate::ops::platform::is_linux;

/// Returns the processes to monitor, if the hook begins a session or a turn. A resumed session has new processes.
/// A question of Codex's subagent counts too, because the subagent can outlive its session's end and monitor.
pub(super) fn processes_to_monitor(input: &HookInput<'_>, is_question: bool) -> Option<SessionProcesses> {
    let begins_turn =
        matches!(input.name.as_str(), "SessionStart" | "UserPromptSubmit") && input.subagent_id().is_empty();
    let needs_monitor = begins_turn || (is_question && codex_subagent::is_subagent_hook(input));

    needs_monitor.then(|| AgentProcess::find(input))?.map(AgentProcess::into_session_processes)
}

/// Starts the session's monitor unless it is running. The caller holds the session's lock.
pub(super) fn start(files: &SessionFiles) -> io::Result<()> {
    let Some(lock) = files.try_acquire_monitor_lock()? else { return Ok(()) };
    // The monitor inherits its lock as standard input.
    watchdog::respawn_self_in_background(&format!("--monitor={}", files.session), lock.into())
}

/// Monitors a session until it has ended.
pub(super) fn run(command: &HookCommand, config: &Config, session: &str) -> HookResult<()> {
    let files = SessionFiles::new(command, session)?;
    let link = RelayLink::new(RelayAccess::find(&command.url, config));
    let policy = ContentPolicy::new(command, config);
    let delivery = BacklogDelivery { backlog: files.backlog(), link: &link, command, policy: &policy };
    // Other systems start `ps` for each check.
    let interval = Duration::from_secs(if is_linux() { 1 } else { 3 });

    // Sending waits for a relay that is down, so it runs in threads. The process exits once they have finished.
    thread::scope(|scope| {
        let send = || drop(scope.spawn(|| drop(delivery.send_all_sessions())));
        if end_lost_sessions(command, &files, &policy) {
            send();
        }

        let mut was_gone = false;
        let mut presence_watch = None;
        loop {
            thread::sleep(interval);
            let mut session = files.lock(false)?;
            session.end_failed_runs(policy.event_filter());
            session.end_run_interrupted_at_question(policy.event_filter());
            session.end_turns_by_transcript();
            report_presence(&mut session, &mut presence_watch, command);

            // An agent that exits normally gets one more interval, in which its `SessionEnd` hook may still run.
            let is_gone = is_session_abandoned(&session);
            if is_gone && was_gone {
                session.end_session_of_exited_agent(policy.event_filter());
            }
            was_gone = is_gone;

            if save_session_if_changed(&mut session)? {
                send();
            }
            if session.monitored_processes().is_none() {
                // The next hook that gets the session's lock must see that there is no monitor.
                return Ok(File::from(io::stdin().as_fd().try_clone_to_owned()?).unlock()?);
            }
        }
    })
}

/// What the monitor keeps between its checks while a question is open.
struct PresenceWatch {
    terminals: AgentTerminals,
    children: Vec<u32>,
}

/// Reports whether the user has reacted to the open questions.
fn report_presence(session: &mut LockedSession<'_>, presence_watch: &mut Option<PresenceWatch>, command: &HookCommand) {
    let processes = match session.monitored_processes() {
        Some(processes) if session.may_have_presence_to_report() => processes,
        _ => {
            *presence_watch = None;
            return;
        }
    };
    let presence_watch = presence_watch.get_or_insert_with(|| PresenceWatch {
        terminals: AgentTerminals::for_session(processes),
        children: Vec::new(),
    });
    if let Some(last_input) = presence_watch.terminals.last_input_time() {
        session.report_presence(last_input, command.away_after, &mut presence_watch.children);
    }
}

/// Saves a session if it has changed, and returns whether it has new events. A monitor can outlive an upgrade, and
/// saving discards what only the newer hooks can read.
fn save_session_if_changed(session: &mut LockedSession<'_>) -> io::Result<bool> {
    Ok(session.needs_saving() && !session.save()?.events.is_empty())
}

/// Returns whether a session has lost its agent. Codex's daemon continues a turn without a terminal, and runs
/// `SessionEnd` itself once a session without one is idle.
fn is_session_abandoned(session: &LockedSession<'_>) -> bool {
    session.monitored_processes().is_some_and(SessionProcesses::has_agent_exited)
}

/// Ends this installation's sessions that are gone and have no monitor. Returns whether there were any. A session that
/// cannot be ended is left for the next monitor.
fn end_lost_sessions(command: &HookCommand, own: &SessionFiles, policy: &ContentPolicy) -> bool {
    let end = |name: &String| -> HookResult<bool> {
        let files = SessionFiles::new(command, name)?;
        let mut session = files.lock(false)?;
        if files.try_acquire_monitor_lock()?.is_some() && is_session_abandoned(&session) {
            session.end_session_of_exited_agent(policy.event_filter());
        }
        Ok(save_session_if_changed(&mut session)?)
    };
    own.monitored_sessions().iter().filter(|name| end(name).unwrap_or(false)).count() > 0
}
