//! Refuses a load that cannot work, before anything is allocated for it.
//!
//! Sizes are estimated from below, so that a load that might work is tried. They are floats, which cannot overflow.

use super::answers::CONNECTIONS_PER_ANSWER;
use crate::load::arguments::{
    Command, CommonArgs, ConsumerArgs, DeviceArgs, Filter, Frequency, LoadArgs, PaceArgs, PublishTransport, ServerKind,
};
use crate::load::delivery_check::BYTES_PER_FOLLOWED_SESSION;
use crate::load::failure::Failure;
use crate::load::harness::PRELOAD_BATCH;
use crate::load::process_stats;
use crate::load::target_server::Target;
use crate::load::unit_format::format_bytes;

/// File descriptors needed in addition to the connections.
const SPARE_DESCRIPTORS: u64 = 32;
/// A publishing thread has an event loop and a waker. A consumer thread has only an event loop.
const DESCRIPTORS_PER_PUBLISHER_THREAD: u64 = 2;
const MEBIBYTE: f64 = 1_048_576.0;
/// The default and the highest value of the relay's `AEP_MAX_BODY`.
const BODY_BYTES_DEFAULT: f64 = 16.0 * MEBIBYTE;
const BODY_BYTES_MAX: f64 = 1024.0 * MEBIBYTE;
/// A low estimate of how fast events are generated. A short run ends before every publisher has sent a batch.
const GENERATED_BYTES_PER_SECOND: f64 = 256.0 * MEBIBYTE;
/// The length of a session's name in a filter, without `--session-prefix`.
const LISTED_SESSION_BYTES: f64 = 18.0;

/// Fails if a scenario needs more than `descriptors` file descriptors, too much memory, or too large a request.
pub(super) fn check(command: &Command, common: &CommonArgs, descriptors: u64) -> Result<(), Failure> {
    let needed = connection_count(command);
    if needed + SPARE_DESCRIPTORS > descriptors {
        return Err(Failure::Usage(format!(
            "{needed} connections do not fit in the limit of {descriptors} file descriptors; raise `ulimit -Hn`"
        )));
    }

    let footprint = Footprint::estimate(command, common)?;
    if footprint.is_request_too_large(common)? {
        let bytes = format_bytes(footprint.request_bytes);
        return Err(Failure::Usage(format!(
            "a batch of {bytes} exceeds the relay's AEP_MAX_BODY; lower --batch or --size"
        )));
    }

    let available = process_stats::memory_limit_bytes() as f64;
    if footprint.memory_bytes > available {
        let [needed, available] = [footprint.memory_bytes, available].map(format_bytes);
        return Err(Failure::Usage(format!(
            "this load needs at least {needed} of memory, and aep-load has {available}; use smaller events or \
             batches, or fewer connections or sessions"
        )));
    }
    Ok(())
}

/// Returns how many publishing threads beyond the first fit in the limit of `descriptors` file descriptors.
pub(super) fn extra_publisher_threads_max(command: &Command, common: &CommonArgs, descriptors: u64) -> usize {
    let taken = connection_count(command) + SPARE_DESCRIPTORS + common.thread_count() as u64;
    usize::try_from(descriptors.saturating_sub(taken) / DESCRIPTORS_PER_PUBLISHER_THREAD).unwrap_or(usize::MAX)
}

/// The memory that a load needs in the generator, and its largest POST body.
#[derive(Debug, Default)]
struct Footprint {
    memory_bytes: f64,
    request_bytes: f64,
}

impl Footprint {
    fn estimate(command: &Command, common: &CommonArgs) -> Result<Self, Failure> {
        let mut footprint = Self::default();
        match command {
            // Each step of a search is checked as its own scenario, and an answer keeps only checksums.
            Command::Capacity { .. } | Command::Answers { .. } | Command::Merge { .. } | Command::Man => {}
            Command::Fanout { consumers, load, background, preload } => {
                let sessions = load.validated_session_count(Some(consumers), &common.session_prefix)?;
                let joining = background.joining_consumer_count(&load.pace);
                let all = ConsumerArgs { consumers: consumers.consumers.saturating_add(joining), ..consumers.clone() };
                let dashboards =
                    ConsumerArgs { consumers: background.dashboards, filter: Filter::All, ..consumers.clone() };
                footprint.add_checkers(&all, sessions);
                footprint.add_checkers(&dashboards, sessions);
                footprint.add_receive_buffers(consumers, load);
                footprint.add_receive_buffers(&dashboards, load);
                footprint.add_publishers(&load.pace, event_bytes(load), load.publish);
                footprint.add_preload(load, *preload);
            }
            Command::Crowd { crowd } => {
                let crowd = crowd.with_defaults();
                let sessions = crowd.validated_session_count(&common.session_prefix)?;
                footprint.add_checkers(&crowd.all_consumers(), sessions);
                footprint.add_receive_buffers(&crowd.all_consumers(), &crowd.load);
                footprint.add_publishers(&crowd.load.pace, event_bytes(&crowd.load), crowd.load.publish);
                footprint.add_preload(&crowd.load, crowd.preloaded_event_count(sessions));
            }
            Command::Resume { consumers, load, preload, reconnect_every: 0, restart: None } => {
                footprint
                    .add_checkers(consumers, load.validated_session_count(Some(consumers), &common.session_prefix)?);
                footprint.add_preload(load, *preload);
            }
            Command::Resume { consumers, load, .. } | Command::Slow { consumers, load, .. } => {
                footprint
                    .add_checkers(consumers, load.validated_session_count(Some(consumers), &common.session_prefix)?);
                footprint.add_publishers(&load.pace, event_bytes(load), load.publish);
                if let Command::Resume { preload, .. } = command {
                    footprint.add_preload(load, *preload);
                }
            }
            Command::Ingest { load } | Command::IdleMatch { load, .. } => {
                load.validated_session_count(None, &common.session_prefix)?;
                footprint.add_publishers(&load.pace, event_bytes(load), load.publish);
            }
            Command::Connect { consumers, .. } => {
                if let Filter::Sessions(count) = consumers.filter {
                    footprint.memory_bytes = f64::from(consumers.consumers) * f64::from(count) * LISTED_SESSION_BYTES;
                }
            }
            Command::Sessions { sessions, pace } => {
                sessions.validate(pace)?;
                footprint.add_publishers(pace, pace.size as f64, PublishTransport::Http);
            }
            Command::Devices { devices } => {
                devices.validate(common.kind)?;
                footprint.add_devices(devices);
            }
        }
        Ok(footprint)
    }

    fn add_checkers(&mut self, consumers: &ConsumerArgs, sessions: u32) {
        let followed = match consumers.filter {
            Filter::All => sessions,
            Filter::Sessions(count) => count,
        };
        self.memory_bytes += f64::from(consumers.consumers) * f64::from(followed) * BYTES_PER_FOLLOWED_SESSION as f64;
    }

    /// Adds the buffers in which consumers collect events that take several reads.
    fn add_receive_buffers(&mut self, consumers: &ConsumerArgs, load: &LoadArgs) {
        if consumers.filter == Filter::All && !consumers.compress && event_bytes(load) >= MEBIBYTE {
            self.memory_bytes += f64::from(consumers.consumers) * event_bytes(load);
        }
    }

    fn add_publishers(&mut self, pace: &PaceArgs, event_bytes: f64, transport: PublishTransport) {
        // `--events` does not limit the warm-up.
        let events = match pace.events {
            Some(events) if pace.warmup.is_zero() => events as f64,
            _ => f64::INFINITY,
        };
        let rate = pace.rate.unwrap_or(f64::INFINITY).min(GENERATED_BYTES_PER_SECOND / event_bytes);
        let due = rate * pace.duration.as_secs_f64();
        let batch = f64::from(pace.batch).min(events);
        let senders = (events.min(due) / f64::from(pace.batch)).clamp(1.0, pace.publishers.into());
        self.add_batches(batch * event_bytes, senders, transport);
    }

    fn add_preload(&mut self, load: &LoadArgs, preload: u64) {
        let batch = (preload / u64::from(load.pace.publishers)).min(PRELOAD_BATCH.into());
        self.add_batches(batch as f64 * event_bytes(load), load.pace.publishers.into(), load.publish);
    }

    /// Adds a batch that is being generated, and the output buffer of each publisher that has sent one.
    fn add_batches(&mut self, batch_bytes: f64, senders: f64, transport: PublishTransport) {
        self.memory_bytes += batch_bytes * (1.0 + senders);
        if transport == PublishTransport::Http {
            self.request_bytes = self.request_bytes.max(batch_bytes);
        }
    }

    /// Adds the output buffer of each device that sends a call or an update.
    fn add_devices(&mut self, devices: &DeviceArgs) {
        let seconds = devices.duration.as_secs_f64();
        let [phones, desktops] = [devices.phones, devices.desktops].map(|each| f64::from(devices.accounts * each));
        let callers = match devices.calls {
            Frequency::Never => 0.0,
            Frequency::Always => phones,
            Frequency::PerSecond(rate) => phones.min(rate * seconds),
        };
        let updaters = desktops * (devices.updates * seconds).min(1.0);
        self.memory_bytes += callers * devices.size as f64 + updaters * devices.update_size as f64;
    }

    fn is_request_too_large(&self, common: &CommonArgs) -> Result<bool, Failure> {
        // A smaller batch is cheap to try, and other servers have no limit on a batch.
        if self.request_bytes <= BODY_BYTES_DEFAULT || !matches!(common.kind, ServerKind::Aep | ServerKind::Reference) {
            return Ok(false);
        }
        Ok(self.request_bytes > BODY_BYTES_MAX || Target::parse_list(common)?.refuses_body(self.request_bytes as u64))
    }
}

fn event_bytes(load: &LoadArgs) -> f64 {
    load.trace.as_ref().map_or(load.pace.size, |trace| trace.smallest_event_bytes()) as f64
}

/// Returns the number of connections that a scenario opens.
fn connection_count(command: &Command) -> u64 {
    match command {
        Command::Capacity { .. } | Command::Merge { .. } | Command::Man => 0,
        Command::Fanout { consumers, load, background, .. } => {
            let joining = background.joining_consumer_count(&load.pace);
            [consumers.consumers, load.pace.publishers, background.dashboards, background.quiet, joining]
                .map(u64::from)
                .iter()
                .sum()
        }
        Command::Resume { consumers, load, .. } | Command::Slow { consumers, load, .. } => {
            u64::from(consumers.consumers) + u64::from(load.pace.publishers)
        }
        Command::Crowd { crowd } => u64::from(crowd.all_consumers().consumers) + u64::from(crowd.load.pace.publishers),
        Command::Answers { answers } => (answers.answers * CONNECTIONS_PER_ANSWER).into(),
        Command::Ingest { load } => load.pace.publishers.into(),
        Command::Connect { consumers, .. } => consumers.consumers.into(),
        // Each session needs an extra connection for acknowledgements.
        Command::Sessions { sessions, pace } => {
            sessions.connection_count() + u64::from(sessions.subscribers.max(1)) + u64::from(pace.publishers)
        }
        Command::Devices { devices } => devices.connection_count(),
        Command::IdleMatch { load, subscriptions, per_connection, .. } => {
            u64::from(load.pace.publishers) + u64::from(subscriptions.div_ceil(*per_connection))
        }
    }
}
