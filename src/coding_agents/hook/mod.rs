//! `aep-relay hook`: publishes a coding agent's hooks as events, and returns the answers to its questions.
//!
//! The agent starts one process per hook, so the processes of a session share a locked file (`session/mod.rs`).
//! `event_mapping.rs` and `question/mod.rs` turn a hook into an event; `content_filter.rs` and `redaction/mod.rs`
//! decide what it reveals. Events wait in `backlog/mod.rs` until `backlog_delivery.rs` has sent them. A relay routes a
//! session's commands to one connection only, so one background process (`answer_listener.rs`) receives the answers for
//! all waiting hooks. `install.rs` edits the agent's settings, after `token_probe.rs` has tried the token.
//! `agent_differences.rs` holds what differs between agents. `question_routing.rs` decides where a question is asked,
//! from the input that `user_presence.rs` sees. `codex_shared_question.rs` lets Codex ask in both places.
//! `session_monitor.rs` ends the sessions of agents that were killed. `codex_cancel.rs` stops a turn for the listener.
//! `monitor_socket.rs` lets the monitor send for the hooks, and `time_limits.rs` decides how long they wait.
//! `effective_settings/mod.rs` restricts a process whose command `installation_record.rs` lists as replaced.
//!
//! Invariants: a hook exits with status 0 and within its time limit, and prints a decision only if a person answered.
//! Locks are taken in this order: the session's sender, the session's state, the backlog's file. Only the first is held
//! during a request, so a request that hangs neither keeps a hook from storing its event nor delays another session.
//!
//! # Design decisions
//!
//! - A hook stores its event before sending it. A hook can be ended at any moment, and the relay may hang.
//! - A client holds a hook's question with an answer command. That shows that its grants and route could carry an
//!   answer, and the relay needs no state for it.
//! - A session's waiting hooks share one background process. Commands go to one connection. Passing it from hook to
//!   hook would leave moments in which an answer fails.
//! - The process that receives answers also receives `control.cancel`. A second claimant would make every command
//!   `ambiguous`.
//! - A hook's task has a key such as `prompt.task`. Lowering the capture level keeps unknown members, but removes a key
//!   that is named like a child of a sensitive field. Released relays do so too, and other relays do not get the key.
//! - With `--send-in-background`, the session's monitor sends the events. A process per hook leaves zombies in
//!   containers. It is a flag because a killed container loses the unsent events.
//! - Our commands record the hook commands that they replace. An agent keeps the commands that it has loaded, and a
//!   hook cannot tell which settings file it came from (`effective_settings/mod.rs`).
//! - The hook has its own masking rules. A mask must not hide what a command runs, and secret scanners do not know the
//!   shell's syntax.

pub(super) mod agent_differences;
mod answer_listener;
mod answer_validation;
mod answer_wait;
mod backlog;
mod backlog_delivery;
mod claude_transcript;
pub(super) mod claude_version;
mod codex_activity;
mod codex_cancel;
mod codex_daemon;
mod codex_hook_settings;
mod codex_input;
mod codex_shared_question;
mod codex_subagent;
mod codex_transcript;
pub(super) mod command_builder;
mod content_filter;
mod effective_settings;
pub(crate) mod erasure;
mod event_mapping;
pub(super) mod flag_list;
#[cfg(fuzzing)]
pub(crate) mod fuzzing;
mod host_and_branch;
mod inherited_resources;
mod install;
pub(super) mod installation_record;
pub(super) mod installed_hook;
mod monitor_credentials;
mod monitor_socket;
mod payload_reader;
mod private_files;
mod process;
mod question;
mod question_routing;
mod redaction;
mod reinstallation;
mod session;
mod session_monitor;
mod settings;
pub(super) mod settings_file;
mod task_privacy;
mod terminal_question;
mod time_limits;
mod token_probe;
mod transcript;
mod user_presence;
mod watchdog;

use std::error::Error;
use std::io::{self, Write};
use std::time::Instant;
use std::{env, panic};

use crate::cli::{HookAction, HookCommand, is_agent_hook};
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::{LinkError, RelayRejection};
use crate::client::print_notice;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::user_files::directory_from_env_or_home;
use crate::ops::config::Config;
use crate::ops::test_timeouts::test_override_or_default;
use crate::wire::json::scan;
use answer_wait::{question_left_to_terminal_error, wait_for_answer};
use backlog::{EventBacklog, event_session};
use backlog_delivery::BacklogDelivery;
use codex_subagent::SubagentWait;
use content_filter::ContentPolicy;
use effective_settings::EffectiveSettings;
use event_mapping::{DraftEvent, HookInput};
use monitor_socket::SendRequest;
use process::SessionProcesses;
use question_routing::QuestionRoute;
use session::{LockedSession, QuestionEnd, SavedEvents, SessionFiles};
use watchdog::{HookWatchdog, log_and_exit};

type HookResult<T> = Result<T, Box<dyn Error>>;

/// Returns whether an agent may have started this process as its hook.
pub(crate) fn is_invoked_as_hook() -> bool {
    is_agent_hook(env::args_os())
}

/// Runs `aep-relay hook`. Only `install` and `uninstall` return errors.
pub(crate) fn run(command: &HookCommand, config: &Config) -> HookResult<u8> {
    match &command.action {
        HookAction::Install(_) => install::install(command, config)?,
        HookAction::Uninstall => install::uninstall(command)?,
        HookAction::Listen(session) => answer_listener::run(command, config, session)?,
        HookAction::Monitor(session) => session_monitor::run(command, config, session)?,
        HookAction::ShareQuestion => codex_shared_question::run(command, config)?,
        HookAction::SendBacklog => {
            let link = RelayLink::new(RelayAccess::find(&command.url, config));
            let backlog = EventBacklog::new(command)?;
            let policy = EffectiveSettings::for_this_process(command, config, || 0).policy;
            inherited_resources::leave_working_directory(config);
            BacklogDelivery { backlog: &backlog, link: &link, command, policy: &policy }.send_all_sessions()?;
        }
        HookAction::Publish => {
            panic::set_hook(Box::new(|panic| log_and_exit(&format!("internal error: {panic}"))));
            if let Err(error) = publish_hook_from_stdin(command, config) {
                log_and_exit(&error.to_string());
            }
        }
    }
    Ok(0)
}

/// Publishes the hook on standard input. For a question, waits for the answer and prints the decision.
fn publish_hook_from_stdin(command: &HookCommand, config: &Config) -> HookResult<()> {
    let started = Instant::now();
    let slow = time_limits::timeout_message(command, command.timeout);
    let watchdog = HookWatchdog::start(test_override_or_default("HOOK_STORE", command.timeout), slow.clone())?;
    let json = payload_reader::read_payload(io::stdin().lock())?;
    let root = scan(json.as_bytes()).map_err(|error| format!("the input is not valid JSON: {error}"))?.root;
    let mut input = HookInput::new(command, root)?;
    let (settings, loaded_ms) = EffectiveSettings::for_hook(command, config, &input);
    let latest_settings = || EffectiveSettings::for_this_process(command, config, || loaded_ms.unwrap_or(0));
    let EffectiveSettings { command, policy, .. } = &settings;
    let is_connected = settings.disconnection.is_none();
    let files = SessionFiles::new(command, &input.session)?;
    if input.is_codex_patch() {
        input.directory = files.lock(false)?.calls().call_working_directory(&input).or(input.directory.take());
    }
    // Digests and redaction can take a while, so nearly all of that is done before other hooks are locked out.
    let needs_person = is_connected && !codex_transcript::is_decided_by_auto_reviewer(&input);
    let question = needs_person.then(|| terminal_question::question_from_hook(&input, policy)).flatten();
    // A tool that asks a question is a tool call too.
    let event = if question.is_none() || matches!(input.name.as_str(), "PreToolUse" | "PostToolUse") {
        event_mapping::map_hook_to_event(&input, policy)
    } else {
        None
    };
    let question = question.map(|mut question| {
        (question_routing::choose_question_route(command, &input, &mut question, &files), question)
    });
    let will_wait = matches!(question, Some((QuestionRoute::Relay(_), _)));
    let mut subagent = will_wait.then(|| SubagentWait::start(command, &input)).flatten();
    let processes = session_monitor::processes_to_monitor(&input, question.is_some());
    if input.name == "SessionStart" {
        files.remove_old_sessions();
    }

    let mut session = files.lock(input.starts_new_session())?;
    if files.backlog().needs_repair_before_append() {
        session.repair_backlog(policy.event_filter());
    }

    session.restrict_for_hook(&input, &settings, loaded_ms);
    if is_connected {
        record_hook(&mut session, &settings, &input, event);
    } else if let Some(end) = event.filter(|event| event.kind == "session.ended") {
        session.add_hook_event(&input, end, policy.event_filter());
    }
    start_background_processes(&settings, config, &input, &files, &mut session, processes);

    let is_question = question.is_some();
    let mut waiting = None;
    let mut outcome = Ok(());
    match question {
        Some((QuestionRoute::Terminal(reason), question)) => {
            session.ask_in_terminal(&input, &question, reason);
            if matches!(input.name.as_str(), "PermissionRequest" | "Elicitation") {
                outcome = Err(question_left_to_terminal_error(reason));
            }
        }
        Some((QuestionRoute::Relay(absence), question)) => {
            let id = session.queue_question(&input, &question, command.wait);
            waiting = Some((files.mark_hook_waiting_for_answer(&id)?, id, absence, question));
            answer_listener::start(&files, &input.session)?;
        }
        Some((QuestionRoute::Shared | QuestionRoute::Unasked, _)) | None => {}
    }
    session.restrict_unsaved_events(&settings, &latest_settings());
    let mut saved = session.save()?;
    drop(session);
    watchdog.hand_over_backlog_on_timeout();

    let stored = Instant::now();
    let timeout = time_limits::hook_timeout(command, &input, &files, will_wait);
    watchdog.reset_timeout(timeout.saturating_sub(started.elapsed()), time_limits::timeout_message(command, timeout));

    let send_events = |saved: &SavedEvents| send_or_leave_to_monitor(command, config, &input, &files, saved, policy);
    let Some((_mark, id, mut absence, question)) = waiting else {
        let sent = send_events(&saved);
        // No later hook comes while the agent waits at its prompt.
        if sent.is_err() && is_question {
            watchdog::send_backlog_in_background();
        }
        return sent.and(outcome);
    };

    let mut was_published = false;
    let end_on_return = |is_published| {
        subagent.iter_mut().for_each(SubagentWait::drain_daemon);
        // A user who has returned does not wait out the longer timeout of a question.
        let may_end = is_published || started.elapsed() > command.timeout;
        let has_returned = may_end && absence.as_mut().is_some_and(|absence| absence.has_user_returned());
        has_returned.then_some(QuestionEnd::UserReturned)
    };
    let answer = wait_for_answer(&files, &id, end_on_return, &mut saved, || {
        was_published = true;
        let reason = "no answer arrived in time, so the agent asks in its terminal";
        watchdog.reset_timeout(command.wait.saturating_sub(stored.elapsed()) + command.timeout, reason.to_owned());
    });
    // Sending waits for the listener, so the end of the question reaches the relay before the agent continues.
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => {
            print_notice(&format!("hook: {error}"));
            if was_published || timeout > command.timeout {
                watchdog.reset_timeout(command.timeout, slow);
            }
            if let Some(subagent) = &subagent {
                subagent.share_moved_question(command, &input, &question, &files, &id);
            }
            return send_events(&saved);
        }
    };
    let decision = answer_validation::decision_json(&input, &question.mcp_fields, &answer)?;
    // The watchdog must not interrupt the output.
    drop(watchdog);
    writeln!(io::stdout(), "{decision}")?;
    let watchdog = HookWatchdog::start(command.timeout, slow)?;
    watchdog.hand_over_backlog_on_timeout();
    send_events(&saved)
}

/// Adds a hook's `event`, and the events for what has happened without a hook since the previous one.
fn record_hook(
    session: &mut LockedSession<'_>,
    settings: &EffectiveSettings,
    input: &HookInput<'_>,
    event: Option<DraftEvent>,
) {
    let policy = &settings.policy;
    let is_session_start = input.name == "SessionStart";
    session.end_finished_review(policy, is_session_start);
    let mut event = session.begin_review(input, policy).or(event);

    // A goal's first turn begins before this hook, but its run must follow `session.started`.
    if !is_session_start {
        session.follow_transcript(input, policy);
    }

    if let Some(event) = &mut event {
        session.mark_unread_message(event);
    }
    if session.forwarded_messages_mut().take(input) {
        // `attention.answered` has the text.
        event = Some(event_mapping::user_message_event(None, policy.event_filter()));
    } else {
        session.close_obsolete_questions(input);
    }

    session.start_unprompted_run(input, policy.event_filter());
    if matches!(input.name.as_str(), "UserPromptSubmit" | "SessionEnd") {
        session.end_failed_runs(policy.event_filter());
    }
    if let Some(event) = event {
        session.add_hook_event(input, event, policy.event_filter());
    }

    if is_session_start {
        session.follow_transcript(input, policy);
    }
    if !session.has_ended() {
        session.warn_about_unset_secrets(settings);
    }
}

/// Starts the monitor for these `processes`, and the listener while a turn can be cancelled. A failure must not keep
/// the hook's event from being published.
fn start_background_processes(
    settings: &EffectiveSettings,
    config: &Config,
    input: &HookInput<'_>,
    files: &SessionFiles,
    session: &mut LockedSession<'_>,
    processes: Option<SessionProcesses>,
) {
    if let Some(processes) = processes {
        session.set_monitored_processes(processes);
        // The hook of a subagent's question may have other flags than the rest.
        let may_replace = input.subagent_id().is_empty();
        if let Err(error) = session_monitor::start(settings, config, files, session, may_replace) {
            print_notice(&format!("hook: cannot start the process that reports the agent's exit: {error}"));
        }
    }

    if settings.command.allows_cancel {
        session.track_goal_turn();
        session.track_turn(input);
        if session.turns().active().next().is_some()
            && let Err(error) = answer_listener::start(files, &input.session)
        {
            print_notice(&format!("hook: {error}"));
        }
    }
}

/// Sends a hook's events, or with `--send-in-background` wakes the monitor to do that.
fn send_or_leave_to_monitor(
    command: &HookCommand,
    config: &Config,
    input: &HookInput<'_>,
    files: &SessionFiles,
    saved: &SavedEvents,
    policy: &ContentPolicy,
) -> HookResult<()> {
    let is_final = matches!(input.name.as_str(), "Stop" | "StopFailure" | "Interrupt" | "SessionEnd");
    let may_precede_pause = is_final || matches!(input.name.as_str(), "SubagentStop" | "Notification" | "TeammateIdle");

    if command.sends_in_background
        && saved.is_stored
        && saved.events.iter().all(|event| event_session(event) == files.session)
        && let Ok(request) = SendRequest::submit(files, &monitor_credentials::digest(command, config))
    {
        if !is_final {
            return Ok(());
        }
        // A container may end with its agent. If the monitor fails, this hook tries too, and reports the error.
        request.wait();
    }

    let link = RelayLink::new(RelayAccess::find(&command.url, config));
    let delivery = BacklogDelivery { backlog: files.backlog(), link: &link, command, policy };
    send_backlog_and_own_events(&delivery, files, saved, may_precede_pause, &watchdog::send_backlog_in_background)
}

/// Publishes the session's backlog, and then the hook's own events if they could not be stored in it. Leaves the events
/// of other sessions to `send_in_background`. With `retries_outage`, that also gets what an outage has left unsent.
fn send_backlog_and_own_events(
    delivery: &BacklogDelivery<'_>,
    files: &SessionFiles,
    saved: &SavedEvents,
    retries_outage: bool,
    send_in_background: &dyn Fn(),
) -> HookResult<()> {
    let BacklogDelivery { backlog, policy, .. } = delivery;
    let own = if saved.is_stored { saved.events.last() } else { None };
    // `agent.idle` has no session.
    let session = own.map_or_else(|| files.session.clone(), |event| event_session(event));

    let mut sent = delivery.send_session_events(&session, own);
    if !saved.is_stored {
        let events = Vec::from_iter(saved.events.iter().map(String::as_str));
        delivery.post_events(&events, DEFAULT_TIMEOUT + delivery.command.timeout)?;
    }

    // The file is now usually small or gone, so checking all of it is cheap.
    if sent.is_ok() && backlog.has_damaged_lines() {
        files.lock(false)?.repair_backlog(policy.event_filter());
        sent = delivery.send_session_events(&files.session, None);
    }

    let claim = |was_accepted| backlog.try_claim_background_drain(&session, was_accepted).unwrap_or(false);
    let hands_over = match sent.as_ref().map_err(|error| error.downcast_ref()) {
        Ok(()) => claim(true),
        // Unlike an outage or an unknown token, this refusal may concern only one session.
        Err(Some(LinkError::Refused(RelayRejection { status: 403, .. }))) => claim(false),
        Err(Some(LinkError::Refused(RelayRejection { status: 429, .. }))) => true,
        Err(Some(LinkError::Refused(refusal))) => retries_outage && refusal.is_outage(true),
        Err(Some(LinkError::Failed(_) | LinkError::Timeout(_))) => retries_outage,
        Err(None) => false,
    };
    if hands_over {
        send_in_background();
    }

    Ok(sent.map_err(|error| format!("{error}; unsent events are kept in {}", backlog.display_path()))?)
}
