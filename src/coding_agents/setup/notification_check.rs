//! Makes the running notifier deliver a test notification, and explains why it does not.

use std::thread;
use std::time::{Duration, Instant};

use super::SetupResult;
use crate::cli::NotifyCommand;
use crate::client::event_attributes::EventPosition;
use crate::client::event_builder;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::coding_agents::notify::delivery_test::{
    DeliveryStage, DeliveryTestFile, TEST_SESSION_PREFIX, send_test_message,
};
use crate::ops::auth::Token;
use crate::ops::clock::now_ms;
use crate::ops::test_timeouts::test_override_or_default;

/// A notifier that has lost the relay reconnects within about 10 seconds.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Covers an earlier message's request, the pause after it, and the test's own request.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(55);
/// How often the event is repeated. A notifier's first start skips the events that precede it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Tests the notifier that runs `command`. `restart` is the advice on how to restart it.
pub(super) fn check_notification_delivery(command: &NotifyCommand, token: &Token, restart: &str) -> SetupResult<()> {
    let file = DeliveryTestFile::for_command(command).ok_or("cannot read the notifier's destination")?;
    file.write(DeliveryStage::Requested).map_err(|error| format!("cannot request a test notification: {error}"))?;
    let stage = wait_for_outcome(&file, command, token);
    file.delete();
    let problem = match stage? {
        Some(DeliveryStage::Delivered) => return Ok(()),
        None | Some(DeliveryStage::Requested) => {
            format!("notify does not follow the relay: it is stopped, stuck or an older version. {restart}")
        }
        Some(DeliveryStage::Received) => {
            format!("notify sends nothing: it is stuck, or the destination has told it to wait. {restart}")
        }
        Some(DeliveryStage::OtherAddresses) => format!("notify still uses an earlier URL or link. {restart}"),
        Some(DeliveryStage::Failed(why)) if send_test_message(command).is_ok() => format!(
            "notify cannot deliver: {why}. This shell can, and has sent a test notification. To give notify this \
             shell's SSL_CERT_FILE and SSL_CERT_DIR, run `aep-relay setup --notify URL` here"
        ),
        Some(DeliveryStage::Failed(why)) => not_delivered_message(&why),
    };
    Err(problem.into())
}

pub(super) fn not_delivered_message(why: &str) -> String {
    format!(
        "the test notification was not delivered: {why}. Correct that, or the URL, and run `aep-relay setup --notify URL`"
    )
}

/// Publishes the test's event, and returns the last stage that the notifier reaches in time.
fn wait_for_outcome(
    file: &DeliveryTestFile,
    command: &NotifyCommand,
    token: &Token,
) -> SetupResult<Option<DeliveryStage>> {
    let link = RelayLink::new(RelayAccess::new(&command.url, Some(token)));
    let deadline = Instant::now() + RECEIVE_TIMEOUT;
    while file.read_stage() == Some(DeliveryStage::Requested) && Instant::now() < deadline {
        link.publish(build_test_event(command)?.as_bytes(), "application/json")?;
        wait_while(file, &DeliveryStage::Requested, REPEAT_INTERVAL);
    }
    wait_while(file, &DeliveryStage::Received, test_override_or_default("TEST_NOTIFICATION", DELIVERY_TIMEOUT));
    Ok(file.read_stage())
}

fn wait_while(file: &DeliveryTestFile, stage: &DeliveryStage, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while file.read_stage().as_ref() == Some(stage) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
}

/// Returns an event that passes the notifier's filter, and leaves neither a question nor a running session behind.
fn build_test_event(command: &NotifyCommand) -> SetupResult<String> {
    let (_, event) = event_builder::begin_event("session.ended", test_agent_name(command));
    let position = EventPosition { epoch: now_ms(), seq: 0 };
    event_builder::finish_event(
        event,
        &[("session", test_session_name(command))],
        Some(position),
        Some(r#"{"reason":"normal"}"#),
    )
}

fn test_agent_name(command: &NotifyCommand) -> &str {
    notifier_filter_values(command, "agent").and_then(<[String]>::first).map_or("aep-relay", String::as_str)
}

pub(super) fn test_session_name(command: &NotifyCommand) -> String {
    format!("{TEST_SESSION_PREFIX}{}", test_agent_name(command))
}

/// Returns the values of `attribute` that the notifier is limited to.
pub(super) fn notifier_filter_values<'a>(command: &'a NotifyCommand, attribute: &str) -> Option<&'a [String]> {
    command.having.iter().find(|(name, _)| *name == attribute).map(|(_, values)| values.as_slice())
}
