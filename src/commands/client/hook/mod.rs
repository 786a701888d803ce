//! `aep-relay hook`: publishes a coding agent's hooks as events, and returns the answers to its questions.
//!
//! The agent starts one process per hook, so the processes of a session share a locked file (`session.rs`).
//! `mapping.rs` and `question.rs` turn a hook into an event; `content.rs` and `redaction.rs` decide what it reveals.
//! A relay routes a session's commands to one connection only, so one background process (`listener.rs`) receives the
//! answers for all waiting hooks. `install.rs` edits the agent's settings, after `probe.rs` has tried the token.
//!
//! Invariants: a hook exits with status 0 and within its time limit, and prints a decision only if a person answered.

mod answer;
mod content;
mod install;
mod listener;
mod mapping;
mod origin;
mod probe;
mod question;
mod redaction;
mod session;
mod settings;

use std::error::Error;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{env, panic, process, thread};

use super::link::RelayLink;
use super::notice;
use super::show::format_duration;
use crate::base::text;
use crate::ops::config::{Config, HookAction, HookCommand, is_agent_hook};
use crate::wire::json::scan;
use content::ContentPolicy;
use mapping::HookInput;
use question::AgentQuestion;
use session::{LockedSession, OpenQuestion, QuestionStage, SessionFiles};

/// A larger input is not published.
const INPUT_BYTES_MAX: u64 = 128 << 20;
/// How often waiting processes read the session's file.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type HookResult<T> = Result<T, Box<dyn Error>>;

/// Returns whether an agent may have started this process as its hook.
pub(in crate::commands) fn is_invoked() -> bool {
    is_agent_hook(env::args_os())
}

/// Runs `aep-relay hook`. Only `install` and `uninstall` return errors.
pub(in crate::commands) fn run(command: &HookCommand, config: &Config) -> HookResult<u8> {
    match &command.action {
        HookAction::Install(flags) => install::install(command, flags, config)?,
        HookAction::Uninstall => install::uninstall(command)?,
        HookAction::Listen(session) => listener::run(command, config, session)?,
        HookAction::Publish => {
            panic::set_hook(Box::new(|panic| give_up(&format!("internal error: {panic}"))));
            if let Err(error) = publish(command, config) {
                give_up(&error.to_string());
            }
        }
    }
    Ok(0)
}

/// Explains a failure and exits with the status that lets the agent continue.
fn give_up(reason: &str) -> ! {
    notice(&format!("hook: {reason}"));
    process::exit(0)
}

/// A thread that ends the process when its time is up, whatever the process is blocked on.
struct HookWatchdog(Sender<(Duration, String)>);

impl HookWatchdog {
    fn start(time: Duration, reason: String) -> io::Result<Self> {
        let (sender, limits) = mpsc::channel();
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let mut limit = (time, reason);
            loop {
                match limits.recv_timeout(limit.0) {
                    Ok(next) => limit = next,
                    Err(RecvTimeoutError::Timeout) => give_up(&limit.1),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Self(sender))
    }

    /// Replaces the limit with one that starts now.
    fn allow(&self, time: Duration, reason: String) {
        let _already_exiting = self.0.send((time, reason));
    }
}

/// Publishes the hook on standard input. For a question, waits for the answer and prints the decision.
fn publish(command: &HookCommand, config: &Config) -> HookResult<()> {
    let limit = format_duration(command.timeout.as_secs_f64() * 1000.0);
    let slow = format!("gave up after {limit}: the input did not end, or {} is too slow; see --timeout", command.url);
    let watchdog = HookWatchdog::start(command.timeout, slow)?;
    let json = read_input()?;
    let root = scan(json.as_bytes()).map_err(|error| format!("the input is not valid JSON: {error}"))?.root;
    let input = HookInput::new(command, root)?;
    let policy = ContentPolicy::new(command, config);
    // Digests and redaction can take a while, so they are done before other hooks are locked out.
    let question = AgentQuestion::of(&input, &policy);
    let event = if question.is_none() { mapping::event(&input, &policy) } else { None };
    let link = RelayLink::configured(&command.url, config);
    let files = SessionFiles::new(command, &input.session)?;
    if input.name == "SessionStart" {
        files.remove_old_sessions();
    }

    let mut session = files.lock(input.starts_new_session())?;
    session.close_settled_questions(&input);
    if let Some(event) = event {
        session.record(&input, event);
    }
    let Some(question) = question else { return post(&link, session) };
    if let Some(reason) = question.terminal_only.or(command.wait.is_zero().then_some("--wait is 0")) {
        session.ask_in_terminal(&input, &question);
        post(&link, session)?;
        return if input.name == "Notification" { Ok(()) } else { Err(in_terminal(reason)) };
    }
    let id = session.queue(&input, &question, command.wait);
    let _waiting = files.mark_waiting(&id)?;
    listener::start(&files, &input.session)?;
    post(&link, session)?;

    let answer = wait_for_answer(&files, &id, || {
        let reason = "no answer arrived in time, so the agent asks in its terminal";
        watchdog.allow(command.wait + command.timeout, reason.to_owned());
    })?;
    let decision = answer::decision(&input, &answer)?;
    // The watchdog must not interrupt the output.
    drop(watchdog);
    Ok(writeln!(io::stdout(), "{decision}")?)
}

fn read_input() -> HookResult<String> {
    let mut bytes = Vec::new();
    io::stdin().take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(format!("the input is larger than {} MiB and was not published", INPUT_BYTES_MAX >> 20).into());
    }
    Ok(text::decode(&bytes).map_err(|error| format!("cannot read the input: {error}"))?)
}

/// Saves the session and publishes its new events. The lock is held until the relay has them, so they arrive in order.
fn post(link: &RelayLink, mut session: LockedSession<'_>) -> HookResult<()> {
    let events = session.save()?;
    if !events.is_empty() {
        link.publish(events.join("\n").as_bytes(), "application/x-ndjson")?;
    }
    Ok(())
}

/// Waits until the listener closes a question, and returns the answer as JSON.
fn wait_for_answer(files: &SessionFiles, id: &str, on_published: impl FnOnce()) -> HookResult<String> {
    let mut on_published = Some(on_published);
    loop {
        thread::sleep(POLL_INTERVAL);
        let session = files.lock(false)?;
        match session.question(id) {
            Some(OpenQuestion { answer: Some(answer), .. }) => return Ok(answer.clone()),
            Some(OpenQuestion { stage: QuestionStage::Closed | QuestionStage::InTerminal, reason, .. }) => {
                return Err(in_terminal(reason));
            }
            None => return Err(in_terminal("the question was closed")),
            Some(_) if files.lock_listener()?.is_some() => {
                return Err(in_terminal("the process that receives answers has stopped"));
            }
            Some(OpenQuestion { stage: QuestionStage::Published, .. }) => {
                if let Some(notify) = on_published.take() {
                    notify();
                }
            }
            Some(_) => {}
        }
    }
}

fn in_terminal(reason: &str) -> Box<dyn Error> {
    format!("no decision, so the agent asks in its terminal: {reason}").into()
}

/// Returns the directory in `variable`, or else `default` in the home directory.
fn user_directory(variable: &str, default: &str) -> HookResult<PathBuf> {
    let named = env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    let directory = named.or_else(|| env::home_dir().map(|home| home.join(default)));
    Ok(directory.ok_or_else(|| format!("cannot find the home directory; set HOME or {variable}"))?)
}
