//! How long a hook and its listener wait for the relay.
//!
//! Most hooks can leave their events to a background process, so they give up early. A question and the end of a turn
//! get the time that a distant relay needs. The URL does not show the distance, because a tunnel can begin on loopback.

use std::time::Duration;

use super::event_mapping::HookInput;
use super::session::SessionFiles;
use crate::cli::HookCommand;
use crate::client::event_output::format_duration;

/// Allows for eight round trips of 300 ms and a few lost packets.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Allows for a request in flight and a new TLS connection.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns how long a hook may take to publish its events, or the question for whose answer it `will_wait`.
pub(super) fn hook_timeout(
    command: &HookCommand,
    input: &HookInput<'_>,
    files: &SessionFiles,
    will_wait: bool,
) -> Duration {
    let needed = match input.name.as_str() {
        _ if !command.is_default_timeout => return command.timeout,
        // The limit in the agent's settings allows for `--wait`.
        _ if will_wait => QUESTION_TIMEOUT.min(command.wait),
        // The other final hooks get no more time, because Codex kills them after one second.
        "Stop" | "StopFailure" => STOP_TIMEOUT,
        _ => return command.timeout,
    };

    let is_relay_down = files.backlog().is_stalled(&files.session, QUESTION_TIMEOUT);
    if is_relay_down { command.timeout } else { needed.max(command.timeout) }
}

/// Returns how long the listener waits for each step of publishing.
pub(super) const fn listener_timeout(command: &HookCommand) -> Duration {
    if command.is_default_timeout { QUESTION_TIMEOUT } else { command.timeout }
}

/// Returns how long a question waits for a hold. The client that holds it may have to connect first, so the default
/// grows by the listener's own `connect_time`.
pub(super) fn unattended_wait(command: &HookCommand, connect_time: Duration) -> Option<Duration> {
    let wait = command.unattended_wait?;
    Some(if command.is_default_unattended_wait { wait + connect_time.min(QUESTION_TIMEOUT) } else { wait })
}

/// Returns the message of a hook that has reached its `timeout`.
pub(super) fn timeout_message(command: &HookCommand, timeout: Duration) -> String {
    let limit = format_duration(timeout.as_secs_f64() * 1000.0);
    format!("gave up after {limit}: the input did not end, or {} is too slow; see --timeout", command.url)
}
