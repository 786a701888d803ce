//! The format of records in the stream.
//!
//! The first line is `aep-cluster VERSION INSTANCE NUMBER FLOOR`, with optional [`RecordLink`]s. Each further line
//! is an event, byte for byte, or `!` and a [`ClusterNote`] as JSON. A note may be followed by a tab and an attachment:
//! a command, or a claim's roster members.
//!
//! ```text
//! aep-cluster 1 5f0c9d2e71a4b836 42 41 977:5f0c9d2e71a4b836:39
//! !{"unclaim":{"conn":[0,7,1],"session":"s1"}}
//! {"aep":"0.1","id":"e9","type":"session.ended","session":"s1","seq":9,…}
//! ```
//!
//! Readers drop repeats by the writer's random instance id and the record's serial number. The *floor*, here 41, says
//! that the stream holds all of the writer's records below that number. Up to three *links* name the preceding records
//! on the subject, each by its NATS sequence number, instance id and serial number. A link to a record that a relay has
//! not read shows that NATS has lost data. A relay remembers links for at least the 25,000 most recently active
//! subjects.
//!
//! The relays use these NATS subjects, each after `aep.<name>.`:
//! - `log.s.<hash>`: one session's events, claims and commands. The hash is the first 16 bytes of the name's SHA-256, in
//!   base64url.
//! - `log.a`: events without a session.
//! - `log.c`: heartbeats and membership.
//! - `log.e`: erasures, with the session to forget and then the sequence numbers to purge (`erasure/log.rs`).
//! - `relay.index=<format>`: a starting relay's request for a copy of the index (`index_copy/mod.rs`).
//! - `relay.<id>`: a starting relay's check that its id is unused.
//!
//! NATS stores only the messages under `log`.

use std::io::Write;
use std::ops::Not;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::engine::service::{ConnId, CoreId};
use crate::relay::event::{Event, Parser, Scope};
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::cluster::{CommandDeliveryResult, CommandId};

pub(super) const VERSION: u32 = 1;
/// The whole content of a record with which an operator reports that the stream has lost its newest records.
/// NATS reuses sequence numbers after such a loss. The record works before the relays start or while they run: running
/// relays tell their consumers to reconnect. Earlier cursors and positions then get a gap notice.
pub(super) const RESTORED: &[u8] = b"aep-cluster restored";
/// Each record gets `2^LINE_BITS` arrival numbers. That is far more than the lines that a relay puts in one.
const LINE_BITS: u32 = 16;
/// With this many links, the first line still fits in [`HEAD_BYTES_MAX`].
pub(super) const LINKS_MAX: usize = 3;
pub(super) const HEAD_BYTES_MAX: usize = 256;

/// Names an earlier record of the same topic, as `SEQUENCE:INSTANCE:NUMBER`.
#[derive(Clone, Copy)]
pub(super) struct RecordLink {
    pub(super) sequence: u64,
    pub(super) instance: u64,
    pub(super) number: u64,
}

impl RecordLink {
    /// Identifies the record. Its sequence number does not, because that differs between retries and diverged replicas.
    pub(super) fn id(&self) -> (u64, u64) {
        (self.instance, self.number)
    }

    fn parse(word: &str) -> Option<Self> {
        let (sequence, rest) = word.split_once(':')?;
        let (instance, number) = rest.split_once(':')?;
        let instance = u64::from_str_radix(instance, 16).ok()?;
        Some(Self { sequence: sequence.parse().ok()?, instance, number: number.parse().ok()? })
    }
}

/// Identifies a connection within its relay: core, slot and generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ConnKey(u16, u32, u32);

impl ConnKey {
    pub(super) const MIN: Self = Self(0, 0, 0);
    /// Names no connection, because no core has that many slots.
    pub(super) const NONE: Self = Self(0, u32::MAX, 0);

    pub(super) fn new(core: CoreId, conn: ConnId) -> Self {
        Self(core.0, conn.slot, conn.generation)
    }

    pub(super) fn core_and_conn_id(self) -> (CoreId, ConnId) {
        (CoreId(self.0), ConnId { slot: self.1, generation: self.2 })
    }
}

/// The origin of a question.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct QuestionOrigin {
    /// The key of its principal. 0 stands for the questions that have no note.
    pub(super) principal: u64,
    /// The key of the client that claims its session.
    pub(super) client: Option<String>,
}

/// The cell map that a relay has, as its heartbeats report it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct ReportedMap {
    /// Covers the map and the name of the relay's cell.
    pub(super) fingerprint: u64,
    /// Whether the map marks a key as moving out of the cell.
    #[serde(default, rename = "leaving", skip_serializing_if = "Not::not")]
    pub(super) has_leaving_key: bool,
    /// Whether every event that an earlier map admitted precedes this heartbeat in the stream.
    #[serde(rename = "settled")]
    pub(super) is_settled: bool,
    /// Whether the relay has yet to rule out that it has missed a move (`node/map_standing.rs`).
    #[serde(default, rename = "unconfirmed", skip_serializing_if = "Not::not")]
    pub(super) is_unconfirmed: bool,
}

/// A statement by the relay that wrote the record.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClusterNote {
    /// The writer has started, or has restarted after a gap, and asks every relay to repeat its claims.
    Join {
        id: String,
        /// The tag of the writer's cursors.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tag: Option<u16>,
        /// The stream id in the writer's cursors, or 0 if it has none yet. Records from before 0.6.0 lack it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stream: Option<u64>,
        /// Set if the stream has lost records that the writer had read. The last one was stored at this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lost_until_ms: Option<u64>,
    },
    /// The writer is alive.
    Beat {
        id: String,
        lag_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tag: Option<u16>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stream: Option<u64>,
        /// Connections, each with its relay, that must be checked for life.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        probe: Vec<(u64, ConnKey)>,
        /// The new connection that is the reason for `probe`, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        connected: Option<ClientTag>,
        /// A connection that has closed, and so no longer waits for claims.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        disconnected: Option<ClientTag>,
        /// The writer's cell map, if it has one. Relays up to 0.11.0 omit and ignore this member.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        map: Option<ReportedMap>,
    },
    /// The writer has repeated all its claims since the record with this sequence number.
    Announced {
        after: u64,
        /// Describes who asks the writer's next question on this topic. `after` is then 0, so that the note
        /// announces no claims.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        asker: Option<QuestionOrigin>,
    },
    /// The relay `instance` has stopped or fallen silent. Its claims end.
    Gone { instance: u64 },
    /// The attachment is a JSON object with the connection's members of a roster entry.
    Claim {
        conn: ConnKey,
        session: String,
        /// Set if the claim can be restored after a reconnect.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client: Option<ClientTag>,
        /// Whether the claim was restored, and so yields to any other.
        #[serde(default, skip_serializing_if = "Not::not")]
        restored: bool,
    },
    Unclaim {
        conn: ConnKey,
        session: String,
        /// Whether the client lost the claim without ending the session, and so may get it back.
        #[serde(default, skip_serializing_if = "Not::not")]
        lapsed: bool,
    },
    /// The attached command is for `conn` on the relay `to`, which must take it by the stream time `expires_ms`.
    Offer { number: u64, to: u64, conn: ConnKey, expires_ms: u64 },
    /// The writer is about to deliver this command.
    Take { command: CommandId },
    /// The command is finished. If it was delivered, it is attached and enters the session's history here.
    Settled { command: CommandId, conn: ConnKey, result: CommandDeliveryResult },
}

impl ClusterNote {
    /// Precedes a command that was delivered in another cell. No relay waits for this outcome.
    pub(super) const COPIED_COMMAND: Self =
        Self::Settled { command: (0, 0), conn: ConnKey::NONE, result: CommandDeliveryResult::Delivered };

    /// Returns the note's line, without an attachment or a line ending.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut line = vec![b'!'];
        simd_json::to_writer(&mut line, self).expect("a note has only strings and integers");
        line
    }
}

pub(super) enum RecordLine<'a> {
    /// Not validated yet.
    Event(&'a [u8]),
    Note(ClusterNote, &'a [u8]),
    Invalid,
}

impl<'a> RecordLine<'a> {
    /// Returns the valid event or delivered command that the line adds to the history.
    pub(super) fn event(&self, parser: &'a mut Parser) -> Option<Event<'a>> {
        let (raw, is_command) = match *self {
            Self::Event(raw) => (raw, false),
            Self::Note(ClusterNote::Settled { result: CommandDeliveryResult::Delivered, .. }, raw) => (raw, true),
            Self::Note(..) | Self::Invalid => return None,
        };
        parser.parse(raw).ok().filter(|event| (event.scope() == Scope::Command) == is_command)
    }
}

/// Why a message in the stream cannot be read.
pub(super) enum RecordError {
    Garbage,
    NewerVersion(u32),
}

pub(super) struct ParsedRecord<'a> {
    /// The relay that wrote it.
    pub(super) instance: u64,
    /// Unique among that relay's records.
    pub(super) number: u64,
    /// All of that relay's records with a lower number are earlier in the stream.
    pub(super) floor: u64,
    links: [Option<RecordLink>; LINKS_MAX],
    body: &'a [u8],
}

impl<'a> ParsedRecord<'a> {
    pub(super) fn parse(payload: &'a [u8]) -> Result<Self, RecordError> {
        let (head, body) = split_at_byte(payload, b'\n');
        let head = std::str::from_utf8(head).ok().and_then(|head| head.strip_prefix("aep-cluster "));
        let mut words = head.unwrap_or_default().split_ascii_whitespace();
        let version = words.next().and_then(|word| word.parse().ok());
        let instance = words.next().and_then(|word| u64::from_str_radix(word, 16).ok());
        let mut numbers = words.by_ref().map_while(|word| word.parse::<u64>().ok());
        match (version, instance, numbers.next().zip(numbers.next())) {
            (Some(VERSION), Some(instance), Some((number, floor))) => {
                let links = std::array::from_fn(|_| words.next().and_then(RecordLink::parse));
                Ok(Self { instance, number, floor, links, body })
            }
            (Some(version), Some(_), _) if version > VERSION => Err(RecordError::NewerVersion(version)),
            _ => Err(RecordError::Garbage),
        }
    }

    /// Returns everything after the first line.
    pub(super) fn body(&self) -> &'a [u8] {
        self.body
    }

    pub(super) fn predecessor_links(&self) -> impl Iterator<Item = &RecordLink> {
        self.links.iter().flatten()
    }

    /// Returns each line with its arrival number. `index` is the record's place in the feed.
    pub(super) fn lines(&self, index: u64) -> impl Iterator<Item = (u64, RecordLine<'a>)> + use<'a> {
        let mut rest = self.body;
        let lines = std::iter::from_fn(move || {
            let line;
            (line, rest) = split_at_byte(Some(rest).filter(|rest| !rest.is_empty())?, b'\n');
            let Some(note) = line.strip_prefix(b"!") else { return Some(RecordLine::Event(line)) };
            let (note, attachment) = split_at_byte(note, b'\t');
            Some(decode_json(note).map_or(RecordLine::Invalid, |note| RecordLine::Note(note, attachment)))
        });
        (first_arrival_of_record(index)..(index + 1) << LINE_BITS).zip(lines)
    }
}

/// Parses JSON that has come from NATS.
pub(super) fn decode_json<T: DeserializeOwned>(text: &[u8]) -> Option<T> {
    // Serde skips unknown members recursively. The relay's own scanner limits the depth first.
    crate::wire::json::scan(text).ok()?;
    simd_json::from_slice(&mut text.to_vec()).ok()
}

/// Returns the arrival number of the first line in the record with this feed index.
pub(super) fn first_arrival_of_record(index: u64) -> u64 {
    (index << LINE_BITS) + 1
}

/// Returns the feed index of the record that an arrival number belongs to.
pub(super) fn feed_index_of_arrival(arrival: u64) -> u64 {
    arrival >> LINE_BITS
}

pub(super) fn write_record_header(out: &mut Vec<u8>, instance: u64, number: u64, floor: u64, links: &[RecordLink]) {
    let _infallible = write!(out, "aep-cluster {VERSION} {instance:016x} {number} {floor}");
    for RecordLink { sequence, instance, number } in links {
        let _infallible = write!(out, " {sequence}:{instance:016x}:{number}");
    }
    out.push(b'\n');
}

fn split_at_byte(bytes: &[u8], separator: u8) -> (&[u8], &[u8]) {
    memchr::memchr(separator, bytes).map_or((bytes, &[]), |at| (&bytes[..at], &bytes[at + 1..]))
}

/// A record's topic, which decides its NATS subject. A relay's records keep their order within a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RecordTopic {
    Members,
    /// Events without a session.
    Agents,
    /// The notes of `erasure/log.rs`.
    Erasures,
    /// A hash of the session's name. The name itself may contain characters that subjects cannot.
    Session([u8; 16]),
}

impl RecordTopic {
    pub(super) fn for_session(name: &str) -> Self {
        let digest = Sha256::digest(name);
        Self::Session(std::array::from_fn(|at| digest[at]))
    }

    /// Returns `None` for a subject that relays do not write to.
    pub(super) fn from_subject(subject: &str) -> Option<Self> {
        match subject.splitn(4, '.').last()? {
            "c" => Some(Self::Members),
            "a" => Some(Self::Agents),
            "e" => Some(Self::Erasures),
            other => URL_SAFE_NO_PAD.decode(other.strip_prefix("s.")?).ok()?.try_into().ok().map(Self::Session),
        }
    }

    pub(super) fn subject(self, cluster: &str) -> String {
        match self {
            Self::Members => format!("aep.{cluster}.log.c"),
            Self::Agents => format!("aep.{cluster}.log.a"),
            Self::Erasures => format!("aep.{cluster}.log.e"),
            Self::Session(hash) => format!("aep.{cluster}.log.s.{}", URL_SAFE_NO_PAD.encode(hash)),
        }
    }
}
