//! The background process that reports the ends for which an agent runs no hook.
//!
//! A closed terminal kills an agent without a `SessionEnd`, and a failed turn of Codex has no `Stop`. So each session
//! has a monitor from its first prompt to its end. A reboot kills monitors too, so a new monitor first ends the
//! sessions that have lost both their agent and their monitor.
//!
//! While a question is open, the monitor also reports the user's input in the terminal. With
//! `--send-in-background`, it sends the hooks' events. It follows Codex's transcript between hooks.
//!
//! A resume replaces the monitor, and so does a prompt with other privacy settings. That hook removes the monitor's
//! lock file, and the monitor exits once it sees that.
//!
//! The monitor checks whether the agent is alive, every second on Linux and every 3 seconds elsewhere. If not, it
//! dismisses the questions, cancels the runs and ends the session.

use std::fs::{self, File};
use std::io::{self, PipeReader};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::thread;
use std::time::{Duration, Instant};

use super::backlog_delivery::BacklogDelivery;
use super::codex_daemon::CodexDaemon;
use super::content_filter::ContentPolicy;
use super::effective_settings::{BackgroundCommand, EffectiveSettings};
use super::event_mapping::HookInput;
use super::inherited_resources;
use super::monitor_credentials::{self, RenewingLink};
use super::process::{AgentProcess, SessionProcesses};
use super::session::{LockedSession, SavedEvents, SessionFiles};
use super::user_presence::AgentTerminals;
use super::{HookResult, answer_listener, codex_subagent, monitor_socket, send_backlog_and_own_events, watchdog};
use crate::cli::HookCommand;
use crate::client::print_notice;
use crate::ops::config::Config;
use crate::ops::platform::is_linux;

/// Returns the processes to monitor, if the hook begins a session or a turn. A resumed session has new processes.
/// A question of Codex's subagent counts too, because the subagent can outlive its session's end and monitor.
pub(super) fn processes_to_monitor(input: &HookInput<'_>, is_question: bool) -> Option<SessionProcesses> {
    let begins_turn =
        matches!(input.name.as_str(), "SessionStart" | "UserPromptSubmit") && input.subagent_id().is_empty();
    let needs_monitor = begins_turn || (is_question && codex_subagent::is_subagent_hook(input));

    needs_monitor.then(|| AgentProcess::find(input))?.map(AgentProcess::into_session_processes)
}

/// Starts the session's monitor unless it is running. A hook that `may_replace` one does so if its settings differ.
pub(super) fn start(
    settings: &EffectiveSettings,
    config: &Config,
    files: &SessionFiles,
    session: &mut LockedSession<'_>,
    may_replace: bool,
) -> io::Result<()> {
    let EffectiveSettings { command, policy, disconnection, .. } = settings;
    // The time distinguishes a restarted agent from the one whose monitor a change has restricted.
    let loaded_ms = session.commands_loaded_ms();
    let digest = format!("{} {:?}", policy.digest(), (command.allows_cancel, disconnection.is_some(), loaded_ms));
    if may_replace && session.monitor_settings_mut().as_ref().is_some_and(|running| *running != digest) {
        let _already_removed = fs::remove_file(files.monitor_lock_path());
    }

    let Some(lock) = files.try_acquire_monitor_lock()? else { return Ok(()) };
    *session.monitor_settings_mut() = Some(digest);
    let mut monitor = watchdog::background_command(&format!("{}{}", watchdog::MONITOR_FLAG, files.session))?;

    if command.sends_in_background {
        match monitor_socket::bind(files, &monitor_credentials::digest(command, config)) {
            Ok(socket) => _ = monitor.stdout(socket),
            Err(error) => print_notice(&format!(
                "hook: --send-in-background has no effect, because {} cannot be created: {error}",
                files.monitor_socket_path().display()
            )),
        }
    }

    // The monitor inherits its lock as standard input.
    monitor.stdin(lock).spawn().map(drop)
}

/// Monitors a session until it has ended.
pub(super) fn run(command: &HookCommand, config: &Config, session: &str) -> HookResult<()> {
    let files = SessionFiles::new(command, session)?;
    let lock = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let own = BackgroundCommand::new(command, config, &files)?;
    let settings = own.current_settings();
    let policy = &settings.policy;
    let (stop_signal, stop) = io::pipe()?;
    let send_all_sessions = || {
        let mut link = RenewingLink::default();
        let link = link.current(command, config);
        drop(BacklogDelivery { backlog: files.backlog(), link, command, policy }.send_all_sessions());
    };

    // Sending waits for a relay that is down, so it runs in threads. The process exits once they have finished.
    thread::scope(|scope| {
        let files = &files;
        let send = move || drop(scope.spawn(send_all_sessions));
        if command.sends_in_background {
            scope.spawn(move || send_for_hooks(command, config, files, policy, &stop_signal, &send));
        }
        if settings.disconnection.is_none() && end_lost_sessions(&settings, files) {
            send();
        }

        let ended = watch_until_session_ends(&own, files, &lock, send);
        // The next hook that gets the session's lock must see that there is no monitor.
        if !is_replaced(&lock) {
            monitor_socket::remove(files);
        }
        drop(stop);
        lock.unlock()?;
        drop(ended?);
        inherited_resources::leave_working_directory(config);

        // The agent may have killed its last hook.
        if !files.backlog().session_events(session)?.is_empty() {
            send();
        }
        Ok(())
    })
}

/// Sends the session's events whenever a hook asks, until `stop` is closed. `retry` takes over what is left.
fn send_for_hooks(
    command: &HookCommand,
    config: &Config,
    files: &SessionFiles,
    policy: &ContentPolicy,
    stop: &PipeReader,
    retry: &dyn Fn(),
) {
    let no_own_events = SavedEvents { events: Vec::new(), is_stored: true };
    let mut link = RenewingLink::default();
    let served = monitor_socket::serve(stop, || {
        let delivery =
            BacklogDelivery { backlog: files.backlog(), link: link.current(command, config), command, policy };
        let _reported_by_final_hook = send_backlog_and_own_events(&delivery, files, &no_own_events, true, retry);
    });

    if served.is_err() {
        monitor_socket::remove(files);
        retry();
    }
}

fn is_replaced(lock: &File) -> bool {
    lock.metadata().is_ok_and(|file| file.nlink() == 0)
}

/// How often a disconnected session's monitor asks Codex's daemon about it. The daemon logs ten lines for each query.
const DAEMON_QUERY_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the session at intervals, and calls `send` after adding events. Returns the session, still locked, once it
/// has ended or has another monitor.
fn watch_until_session_ends<'a>(
    own: &BackgroundCommand<'_>,
    files: &'a SessionFiles,
    lock: &File,
    send: impl Fn(),
) -> io::Result<LockedSession<'a>> {
    // Other systems start `ps` for each check.
    let interval = Duration::from_secs(if is_linux() { 1 } else { 3 });

    let mut was_gone = false;
    let mut last_daemon_query = Instant::now();
    let mut presence_watch = None;
    let mut transcript_length = 0;
    loop {
        thread::sleep(interval);
        let mut session = files.lock(false)?;
        if is_replaced(lock) {
            return Ok(session);
        }

        let settings = own.current_settings();
        let EffectiveSettings { command, policy, .. } = &settings;
        session.restrict(&settings);
        if settings.disconnection.is_none() {
            follow_codex(&mut session, &mut transcript_length, command, files, policy);
            session.end_failed_runs(policy.event_filter());
            session.end_run_interrupted_at_question(policy.event_filter());
            session.end_turns_by_transcript();
            report_presence(&mut session, &mut presence_watch, command);
        }

        let mut is_gone = is_session_abandoned(&session);
        if settings.disconnection.is_some() && (was_gone || last_daemon_query.elapsed() >= DAEMON_QUERY_INTERVAL) {
            last_daemon_query = Instant::now();
            is_gone = is_gone || is_unloaded(&session, files);
        }

        // An agent that exits normally gets one more interval, in which its `SessionEnd` hook may still run.
        if is_gone && was_gone {
            session.end_session_of_exited_agent(policy.event_filter());
        }
        was_gone = is_gone;

        if session.needs_saving() {
            session.restrict_unsaved_events(&settings, &own.current_settings());
        }
        if save_session_if_changed(&mut session)? {
            send();
        }
        if session.monitored_processes().is_none() {
            return Ok(session);
        }
    }
}

/// Reports what Codex has done without a hook.
fn follow_codex(
    session: &mut LockedSession<'_>,
    transcript_length: &mut u64,
    command: &HookCommand,
    files: &SessionFiles,
    policy: &ContentPolicy,
) {
    session.end_finished_review(policy, false);
    session.publish_overdue_activity(transcript_length, policy);
    if command.allows_cancel && session.track_goal_turn() {
        let _left_to_the_next_hook = answer_listener::start(files, &files.session);
    }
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
/// `SessionEnd` itself once a session without one has been idle for a minute.
fn is_session_abandoned(session: &LockedSession<'_>) -> bool {
    session.monitored_processes().is_some_and(SessionProcesses::has_agent_exited)
}

/// Returns whether Codex's daemon has ended the session. Once the daemon has reloaded changed hooks, no `SessionEnd`
/// reaches this installation.
fn is_unloaded(session: &LockedSession<'_>, files: &SessionFiles) -> bool {
    // The session's hooks wait for its lock meanwhile.
    const TIMEOUT: Duration = Duration::from_millis(250);

    let loaded = session.daemon_socket().and_then(|socket| CodexDaemon::list_loaded_threads(socket, TIMEOUT).ok());
    loaded.is_some_and(|threads| !threads.iter().any(|id| files.session.ends_with(id)))
}

/// Ends this installation's sessions that are gone and have no monitor. Returns whether there were any. A session that
/// cannot be ended is left for the next monitor.
fn end_lost_sessions(settings: &EffectiveSettings, own: &SessionFiles) -> bool {
    let end = |name: &String| -> HookResult<bool> {
        let files = SessionFiles::new(&settings.command, name)?;
        let mut session = files.lock(false)?;
        if files.try_acquire_monitor_lock()?.is_some() && is_session_abandoned(&session) {
            monitor_socket::remove(&files);
            session.forget_task_with_other_masks(settings);
            session.end_session_of_exited_agent(settings.policy.event_filter());
        }
        Ok(save_session_if_changed(&mut session)?)
    };
    own.monitored_sessions().iter().filter(|name| end(name).unwrap_or(false)).count() > 0
}
