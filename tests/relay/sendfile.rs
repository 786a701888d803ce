//! Large broadcasts whose pages are lent to sockets. Every consumer gets the same bytes, whether lending works or not.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use crate::support::held_thread::find_thread_id;
use crate::support::random::Random;
use crate::support::seccomp::{ENOSPC, EPERM, KILL, forbid_system_call};
use crate::support::*;

/// Enough for a block to be lent.
const CROWD: usize = 18;
const ROUNDS: usize = 24;
/// The sizes of events: those that are not lent alone, those around the threshold, and one that exceeds a block.
const SIZES: [usize; 8] = [10, 900, 9_000, 17_000, 29_000, 33_000, 60_000, 140_000];

/// Generates events whose every part differs from the same part of any other.
struct EventSource {
    random: Random,
    seq: u64,
}

impl EventSource {
    fn new(seed: u64) -> Self {
        println!("seed {seed}");
        Self { random: Random::new(seed), seq: 0 }
    }

    fn next_below(&mut self, end: usize) -> usize {
        self.random.number_below(end as u64) as usize
    }

    fn next_event(&mut self, bytes: usize) -> String {
        self.seq += 1;
        let text: String = (0..bytes / 10).map(|_| format!("{:010}", self.next_below(1 << 31))).collect();
        event("s", self.seq).severity("notice").data(&format!(r#"{{"text":"{text}"}}"#)).build()
    }

    fn next_batch(&mut self) -> Vec<String> {
        let sizes: Vec<usize> = (0..=self.next_below(3)).map(|_| SIZES[self.next_below(SIZES.len())]).collect();
        sizes.into_iter().map(|bytes| self.next_event(bytes)).collect()
    }
}

fn start_relay(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| configure(options.env("AEP_CORES", 1).env("AEP_SENDFILE", "on")))
}

fn connect_crowd(relay: &Relay) -> Vec<Ws> {
    (0..CROWD).map(|_| Ws::connect_consumer(relay, "{}")).collect()
}

fn open_streams(relay: &Relay) -> Vec<Sse> {
    (0..CROWD).map(|_| Sse::open(relay, "/stream")).collect()
}

fn lent_bytes(relay: &Relay) -> u64 {
    relay.metric_sum("sendfile_bytes", "")
}

fn open_block_files(relay: &Relay) -> usize {
    relay.descriptor_count("/memfd:")
}

/// Compares every event that fast, slow and stalled consumers receive, and returns the bytes that were lent.
///
/// The sockets of the slow consumers still hold pages while their blocks are reused. The stalled ones join halfway,
/// because from then on they keep the blocks from being reused.
fn check_delivery(relay: &Relay, seed: u64) -> u64 {
    let mut source = EventSource::new(seed);
    let mut sockets = connect_crowd(relay);
    let mut streams = open_streams(relay);
    let mut stalled = Vec::new();
    let mut events = Vec::new();
    let mut slow_position = 0;
    let mut stalled_position = 0;

    for round in 1..=ROUNDS {
        if round == ROUNDS / 2 {
            stalled.extend((0..2).map(|_| Sse::open_with_small_buffer(relay, &[])));
            stalled_position = events.len();
        }
        let batch = source.next_batch();
        relay.publish(&batch);
        events.extend_from_slice(&batch);

        // A pong lies between the broadcast's slices in this consumer's queue.
        sockets[0].send_frame(true, opcode::PING, b"");
        sockets[2..].iter_mut().for_each(|fast| fast.expect_messages(&batch));
        streams[2..].iter_mut().for_each(|fast| fast.expect_events(&batch));

        if round % 4 == 0 {
            sockets[..2].iter_mut().for_each(|slow| slow.expect_messages(&events[slow_position..]));
            streams[..2].iter_mut().for_each(|slow| slow.expect_events(&events[slow_position..]));
            slow_position = events.len();
        }
    }

    stalled.iter_mut().for_each(|stalled| stalled.expect_events(&events[stalled_position..]));
    wait_until("every block's file is closed", || open_block_files(relay) == 0);
    lent_bytes(relay)
}

#[test]
fn consumers_receive_every_byte_unchanged_while_lent_blocks_are_reused() {
    for (seed, io_uring) in [(1, "auto"), (2, "off")] {
        let relay = start_relay(|options| _ = options.env("AEP_IO_URING", io_uring));
        let lent = check_delivery(&relay, seed);
        assert!(lent > relay.metric_sum("network_transmit_bytes", "") / 2, "{lent}");
    }
}

#[test]
fn nothing_is_lent_or_logged_by_default() {
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 1));
    assert_eq!(check_delivery(&relay, 3), 0);
    assert!(!relay.stderr().contains("use sendfile"), "{}", relay.stderr());
}

#[test]
fn nothing_is_lent_if_the_size_of_files_is_limited() {
    let relay = start_relay(|options| _ = options.run_shell_before_start("ulimit -f 8"));
    assert_eq!(check_delivery(&relay, 4), 0);
    assert!(relay.stderr().contains("AEP_SENDFILE is on, but the size of files is limited"), "{}", relay.stderr());
}

#[test]
fn nothing_is_lent_if_connections_may_need_the_descriptors() {
    let relay = start_relay(|options| _ = options.descriptor_limit(220));
    assert_eq!(check_delivery(&relay, 5), 0);
}

fn set_limit(relay: &Relay, limit: &str) {
    let mut prlimit = Command::new(require::program_path("prlimit"));
    program::expect_success(prlimit.arg(format!("--pid={}", relay.pid())).arg(limit));
}

/// Publishes events until a stalled consumer keeps several lent blocks, and returns that consumer and the events.
fn stall_on_lent_blocks(relay: &Relay, source: &mut EventSource, crowd: &mut [Sse]) -> (Sse, Vec<String>) {
    let stalled = Sse::open_with_small_buffer(relay, &[]);
    let events: Vec<String> = (0..16).map(|_| source.next_event(60_000)).collect();

    for batch in events.chunks(1) {
        relay.publish(batch);
        crowd.iter_mut().for_each(|consumer| consumer.expect_events(batch));
    }
    assert!(open_block_files(relay) > 1);
    (stalled, events)
}

#[test]
#[ignore = "needs other programs"]
fn a_file_size_limit_that_is_set_later_ends_lending_and_loses_nothing() {
    let relay = start_relay(|_| {});
    let mut source = EventSource::new(9);
    let mut crowd = open_streams(&relay);
    let (mut stalled, mut events) = stall_on_lent_blocks(&relay, &mut source, &mut crowd);
    let lent_before = lent_bytes(&relay);

    set_limit(&relay, "--fsize=20000:");
    for bytes in [9_000, 60_000, 140_000] {
        let batch = [source.next_event(bytes)];
        relay.publish(&batch);
        crowd.iter_mut().for_each(|consumer| consumer.expect_events(&batch));
        events.extend(batch);
    }

    assert!(lent_bytes(&relay) < lent_before + 60_000 * CROWD as u64);
    stalled.expect_events(&events);
}

#[test]
#[ignore = "needs other programs"]
fn the_files_are_closed_when_descriptors_run_out_below_the_limit_of_the_start() {
    let relay = start_relay(|_| {});
    let mut crowd = open_streams(&relay);
    let (mut stalled, events) = stall_on_lent_blocks(&relay, &mut EventSource::new(10), &mut crowd);

    let descriptors = relay.descriptor_count("");
    set_limit(&relay, &format!("--nofile={}:", descriptors + 8));
    let _flood: Vec<_> = (0..16).map(|_| TcpStream::connect(relay.address()).unwrap()).collect();

    wait_until("the files are closed", || open_block_files(&relay) == 0);
    stalled.expect_events(&events);
}

#[test]
#[ignore = "needs Python"]
fn any_failed_system_call_falls_back_to_copying() {
    let [memfd_create, pwrite, sendfile] = if cfg!(target_arch = "x86_64") { [319, 18, 40] } else { [279, 68, 71] };

    for (mode, call, action) in
        [("on", memfd_create, EPERM), ("on", pwrite, ENOSPC), ("on", sendfile, EPERM), ("auto", sendfile, KILL)]
    {
        let relay = start_relay(|options| forbid_system_call(options.env("AEP_SENDFILE", mode), call, action));
        assert_eq!(check_delivery(&relay, call.into()), 0, "{mode} {call}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn encrypted_output_is_not_lent() {
    let relay = start_relay(|options| _ = options.tls(Certificate::shared_for_all_tests()));
    assert_eq!(check_delivery(&relay, 6), 0);
}

#[test]
fn consumers_that_reset_their_connections_cost_the_others_nothing() {
    let relay = start_relay(|_| {});
    let mut source = EventSource::new(7);
    let mut crowd = connect_crowd(&relay);

    for _ in 0..8 {
        let leaving = Sse::open_with_small_buffer(&relay, &[]);
        let batch = [source.next_event(300_000), source.next_event(20_000)];
        relay.publish(&batch);
        socket2::SockRef::from(leaving.stream()).set_linger(Some(Duration::ZERO)).unwrap();
        drop(leaving);

        crowd.iter_mut().for_each(|consumer| consumer.expect_messages(&batch));
    }
    assert!(lent_bytes(&relay) > 0);
}

#[test]
#[ignore = "slow"]
fn a_signal_during_sendfile_leaves_no_consumer_waiting() {
    let relay = start_relay(|_| {});
    let mut source = EventSource::new(8);
    let mut crowd = connect_crowd(&relay);
    relay.reload();

    // The kernel prefers the named thread for a signal to its process.
    let core = find_thread_id(&relay, "core-0");
    let script = format!("i=0; while [ $i -lt 5000000 ] && kill -HUP {core}; do i=$((i + 1)); done");
    let mut signals = Command::new("sh").args(["-c", &script]).spawn().unwrap();

    for _ in 0..100 {
        let batch = [source.next_event(140_000)];
        relay.publish(&batch);
        crowd.iter_mut().for_each(|consumer| consumer.expect_messages(&batch));
    }

    signals.kill().unwrap();
    signals.wait().unwrap();
    assert!(lent_bytes(&relay) > 0);
}
