//! Lets `doctor` test a running notifier, from the relay to the destination.
//!
//! `doctor` creates a file beside the notifier's state, and publishes an event in a test session. The notifier sends a
//! test message and notes its progress in that file. An event alone does nothing, so other publishers cannot ring the
//! phone with one, and other notifiers of the relay stay silent.

use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::destination::{Destination, PostOutcome, read_secret};
use super::message::NotificationMessage;
use crate::cli::{NotifyCommand, SecretSource};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::event_attributes::EventAttributes;
use crate::client::print_notice;
use crate::client::user_files::read_text;

/// An agent's name completes the test session's name, which the watch page then hides. The first word keeps it apart
/// from the session in which `doctor` runs that agent's hooks.
pub(in crate::coding_agents) const TEST_SESSION_PREFIX: &str = "notify-aep-relay-doctor-";

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::coding_agents) enum DeliveryStage {
    Requested,
    /// The event has arrived, and the message waits for the sender.
    Received,
    /// The notifier was started with a different destination or link, and has sent nothing.
    OtherAddresses,
    Delivered,
    Failed(String),
}

#[derive(Serialize, Deserialize)]
struct DeliveryTestRecord {
    stage: DeliveryStage,
    /// The digest of the addresses that `doctor` expects.
    addresses: Vec<u8>,
}

/// The file through which `doctor` and a notifier conduct a test.
#[derive(Clone)]
pub(in crate::coding_agents) struct DeliveryTestFile {
    path: PathBuf,
    /// A digest of the destination and the link, as they were when this value was created.
    addresses: Vec<u8>,
}

impl DeliveryTestFile {
    /// Returns `None` unless the command has a state file and reads its destination from a regular file.
    pub(in crate::coding_agents) fn for_command(command: &NotifyCommand) -> Option<Self> {
        let path = command.state.as_ref()?.with_added_extension("test");
        // A pipe can be read only once.
        let source = command.to.as_ref().filter(|to| matches!(to, SecretSource::File(file) if file.is_file()))?;
        let link = command.link.as_ref().map(ToString::to_string).unwrap_or_default();
        let addresses = Sha256::digest(format!("{} {link}", read_secret(source, "--to-file").ok()?)).to_vec();
        Some(Self { path, addresses })
    }

    fn read(&self) -> Option<DeliveryTestRecord> {
        simd_json::from_slice(&mut read_text(&self.path).ok()??.into_bytes()).ok()
    }

    pub(in crate::coding_agents) fn read_stage(&self) -> Option<DeliveryStage> {
        self.read().map(|record| record.stage)
    }

    pub(in crate::coding_agents) fn write(&self, stage: DeliveryStage) -> io::Result<()> {
        let record = DeliveryTestRecord { stage, addresses: self.addresses.clone() };
        let json = simd_json::to_string(&record).map_err(io::Error::other)?;
        replace_atomically(&self.path, json, FileKind::Settings { mode: None })
    }

    pub(in crate::coding_agents) fn delete(&self) {
        let _already_gone = fs::remove_file(&self.path);
    }

    fn write_stage_or_warn(&self, stage: DeliveryStage) {
        if let Err(error) = self.write(stage) {
            print_notice(&format!("cannot write the result of a test to {}: {error}", self.path.display()));
        }
    }

    /// Returns whether `event` begins a test that `doctor` has requested.
    pub(super) fn accept_test_event(&self, event: &str) -> bool {
        if !EventAttributes::read(event).session.starts_with(TEST_SESSION_PREFIX) {
            return false;
        }
        let Some(request) = self.read().filter(|record| record.stage == DeliveryStage::Requested) else { return false };
        let is_current = request.addresses == self.addresses;
        self.write_stage_or_warn(if is_current { DeliveryStage::Received } else { DeliveryStage::OtherAddresses });
        is_current
    }

    /// Sends the test message unless `doctor` has given up, and returns whether it was delivered.
    pub(super) fn deliver_test_message(&self, command: &NotifyCommand, destination: &Destination) -> bool {
        if self.read_stage() != Some(DeliveryStage::Received) {
            return false;
        }
        let result = post_test_message_to_destination(command, destination);
        let is_delivered = result.is_ok();
        self.write_stage_or_warn(result.map_or_else(DeliveryStage::Failed, |()| DeliveryStage::Delivered));
        is_delivered
    }
}

/// Sends one test message from this process to the command's ntfy topic or Slack webhook.
pub(in crate::coding_agents) fn send_test_message(command: &NotifyCommand) -> Result<(), String> {
    post_test_message_to_destination(command, &Destination::new(command)?)
}

fn post_test_message_to_destination(command: &NotifyCommand, destination: &Destination) -> Result<(), String> {
    match destination.post_message(&NotificationMessage::test_message(command.link.as_ref())) {
        PostOutcome::Delivered => Ok(()),
        PostOutcome::Rejected(status) => Err(format!("the destination refused it with status {status}")),
        PostOutcome::Failed { why, .. } => Err(why),
        PostOutcome::Gone => Err("the destination is gone (status 410)".to_owned()),
    }
}
