//! Fills one owner's store from a script of steps, which are separated by spaces.
//!
//! | Step | Effect |
//! |---|---|
//! | `a3`, `a-` | An event of the session `a` takes the next arrival number. It has `seq` 3, or no position. |
//! | `lose=a3` | That event is evicted on arrival. |
//! | `agent=y` | Later events are from the agent `y`. |
//! | `bytes=3000` | Later events have this size. |
//! | `rewind` | The next event repeats an arrival number, as after restoring several owners. |
//! | `subscribe` | The read begins here instead of just before its first page. |
//! | `expire=3` | The events up to the arrival number 3 are evicted. |
//! | `evict=a`, `erase=a` | The session is evicted or erased. |
//! | `erased-before-restart=a` | The session is erased, and belonged to an earlier process's owner. |
//! | `forget=3` | Unknown sessions have lost events up to the arrival number 3. |
//! | `suspect=a3` | The jumps in `a` are suspect up to `seq` 3. |
//! | `unvouched=3` | Any session may have lost events that would have followed the arrival number 3. |
//! | `publish=3` | The owners have announced the arrival number 3. |
//!
//! [`ArchiveState`] lists the steps that only an archive obeys.

use super::fake_archive::ArchiveState;
use crate::base::segment_pool::{PoolBudget, SegmentPool};
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::core_ownership::Owners;
use crate::relay::buffer::NewEvent;
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::Directory;
use crate::relay::event::Position;
use crate::relay::event::testing::with_parsed_event;
use crate::relay::mail::suspect_jumps::SuspectJumps;
use crate::relay::shared::Shared;

/// The size of an event, unless the script changes it.
pub(super) const EVENT_BYTES: usize = 1000;

pub(super) struct ScriptedStore {
    pub(super) shared: Shared,
    pub(super) timeline: CursorTimeline,
    pub(super) directory: Directory,
    pub(super) suspect_jumps: SuspectJumps,
    pub(super) archive: ArchiveState,
    pub(super) newest: u64,
    pub(super) subscribed_at: Option<u64>,
    agent: String,
    event_bytes: usize,
}

impl ScriptedStore {
    pub(super) fn new(limits: Limits) -> Self {
        let shared = Shared::new(limits, 1, false);
        Self {
            timeline: CursorTimeline::for_process(1, shared.owners),
            shared,
            directory: Directory::new(SegmentPool::new(PoolBudget::new(8 << 20)), 100, 1),
            suspect_jumps: SuspectJumps::default(),
            archive: ArchiveState::default(),
            newest: 0,
            subscribed_at: None,
            agent: "x".to_owned(),
            event_bytes: EVENT_BYTES,
        }
    }

    pub(super) fn run(&mut self, script: &str) {
        script.split_whitespace().for_each(|step| self.run_step(step));
    }

    fn run_step(&mut self, step: &str) {
        let (verb, value) = step.split_once('=').unwrap_or((step, ""));
        let number = || value.parse::<u64>().unwrap();

        match verb {
            "lose" => self.add_event(value, |directory, name, event| {
                directory.record_event_as_evicted(name, event, event.arrival);
            }),
            "agent" => self.agent = value.to_owned(),
            "bytes" => self.event_bytes = value.parse().unwrap(),
            "rewind" => self.newest -= 1,
            "subscribe" => self.subscribed_at = Some(self.newest),
            "expire" => {
                self.directory.evict_up_to_arrival(number());
                self.archive.losses.removed = number();
            }
            "evict" => {
                self.directory.evict(self.directory.session(value).unwrap());
                self.archive.losses.thinned = self.directory.highest_evicted_arrival();
                self.archive.losses.thinnings += 1;
            }
            "erase" => _ = self.directory.erase_session(value, &self.timeline),
            "erased-before-restart" => {
                let earlier = Owners::with_keys(1, (!self.shared.owners.hash_keys().0, 0));
                self.directory.erase_session(value, &CursorTimeline::for_process(2, earlier));
            }
            "forget" => self.directory.raise_forgotten_arrival(number()),
            "suspect" => {
                let (name, position) = parse_label(value);
                self.suspect_jumps.raise(name, position.unwrap());
            }
            "unvouched" => self.suspect_jumps.set_last_unvouched_arrival(number()),
            "publish" => self.shared.owner_status(CoreId(0)).publish_arrival(number()),
            "restore" => self.archive.losses.unattributed = number(),
            "damage" => self.archive.damaged.push(number()),
            "busy" => self.archive.busy = Some(value.to_owned()).into(),
            "uncertain" => self.archive.has_uncertain_ends = true,
            "unlisted" => self.archive.has_unlisted_sessions = true,
            "ownerless" => self.archive.has_ownerless_losses = true,
            label => self.add_event(label, |directory, name, event| {
                directory.write(name, event, event.arrival).unwrap();
            }),
        }
    }

    /// Creates the next event and lets `store` add it. Its `id` is `label`, and its `time` is its arrival number in
    /// seconds.
    fn add_event(&mut self, label: &str, store: fn(&mut Directory, &str, &NewEvent<'_>)) {
        self.newest += 1;
        let Self { newest: arrival, agent, event_bytes, directory, .. } = self;
        let (name, position) = parse_label(label);

        let kind = match position {
            Some(Position { seq, .. }) => format!(r#""type":"progress.step","seq":{seq}"#),
            None => r#""type":"control.cancel""#.to_owned(),
        };
        let envelope = format!(r#""aep":"0.1","source":"s","time":"1970-01-01T00:00:{arrival:02}Z""#);
        let head = format!(r#"{{{envelope},"id":"{label}","session":"{name}","agent":"{agent}",{kind},"pad":""#);
        let text = format!(r#"{head:x<width$}"}}"#, width = *event_bytes - 2);

        let raw = text.as_bytes();
        let outline = with_parsed_event(raw, |event| event.outline());
        let fingerprint = u128::from(*arrival);
        store(directory, name, &NewEvent { raw, position, fingerprint, arrival: *arrival, outline });
        directory.set_agent(directory.session(name).unwrap(), agent);
    }
}

/// Splits a label such as `a3` into a session's name and a position. `a` and `a-` have no position.
pub(super) fn parse_label(label: &str) -> (&str, Option<Position>) {
    let name = label.trim_end_matches(|last: char| last.is_ascii_digit() || last == '-');
    (name, label[name.len()..].parse().ok().map(|seq| Position { epoch: 0, seq }))
}
