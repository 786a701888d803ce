//! Measures the network's part in a run's latency, so that the report can tell a slow link from a slow server.
//!
//! The server's kernel accepts a TCP connection however busy the server is. The time to connect therefore shows the
//! delay and the queues of the network alone.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aep_relay::internals::ListenAddress;

use super::failure::Failure;
use super::process_stats;
use super::run_state::RunState;
use super::target_server::Target;

/// A run has fallen behind if an event is still on its way after this long.
const BEHIND: Duration = Duration::from_millis(25);
/// The pause after a probe, which keeps probes from adding load.
const PROBE_PAUSE: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The probes that a result needs.
const PROBES_MIN: usize = 3;
/// Fewer lost segments than this may belong to other programs on the machine.
const LOST_SEGMENTS_MIN: u64 = 20;

/// The times that the network needs without load.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IdleNetwork {
    connect: Duration,
    /// The time for a trivial request, which includes any proxy and the network behind it.
    pub(crate) round_trip: Duration,
}

impl IdleNetwork {
    /// Takes the fastest of a few probes, for the farthest of the target's servers.
    pub(crate) fn measure(target: &Target) -> Self {
        let fastest = |probe: &dyn Fn() -> Option<Duration>| (0..PROBES_MIN).filter_map(|_| probe()).min();
        let connect = fastest(&|| measure_tcp_connect_time(target)).unwrap_or_default();
        let requests = target.servers().filter_map(|server| fastest(&|| server.health_check_time()));
        Self { connect, round_trip: requests.fold(connect, Duration::max) }
    }
}

/// Signs that the network was congested during a phase.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Congestion {
    /// How much longer than without load it took to connect while the run was behind, as a median.
    pub(crate) queueing: Duration,
    /// The fraction of this machine's TCP segments that were sent again or arrived out of order.
    pub(crate) loss: f64,
}

impl Congestion {
    /// Probes whenever the run is behind, until `done` is set and the thread is unparked.
    pub(crate) fn probe_while_behind_schedule(
        target: &Target,
        idle: IdleNetwork,
        shared: &RunState,
        done: &AtomicBool,
    ) -> Self {
        let before = TcpSegmentCounts::read();
        let mut probes = Vec::new();
        while !done.load(Ordering::SeqCst) {
            let due = shared.due.load(Ordering::SeqCst);
            let sent = shared.sent.load(Ordering::SeqCst);
            std::thread::park_timeout(BEHIND);
            let is_behind =
                shared.delivered.load(Ordering::SeqCst) < due || shared.answered.load(Ordering::SeqCst) < sent;
            if is_behind && !done.load(Ordering::SeqCst) {
                probes.extend(measure_tcp_connect_time(target));
                std::thread::park_timeout(PROBE_PAUSE);
            }
        }

        // On this machine, segments are reordered between CPUs or belong to other programs.
        let is_remote = matches!(target.address, ListenAddress::Inet(address) if !address.ip().is_loopback());
        probes.sort_unstable();
        let median = if probes.len() >= PROBES_MIN { probes.get(probes.len() / 2) } else { None };
        Self {
            queueing: median.map_or(Duration::ZERO, |median| median.saturating_sub(idle.connect)),
            loss: if is_remote { TcpSegmentCounts::read().loss_since(before) } else { 0.0 },
        }
    }
}

/// Returns the time to open a TCP connection, or the timeout if it takes longer.
fn measure_tcp_connect_time(target: &Target) -> Option<Duration> {
    if matches!(target.address, ListenAddress::Unix(_)) {
        return None;
    }
    let before = process_stats::current_thread_time();
    let began = Instant::now();
    match target.connect_with_timeout(PROBE_TIMEOUT) {
        // Time spent waiting for a CPU is not the network's.
        Ok(_) => Some(began.elapsed().saturating_sub(process_stats::current_thread_time().since(before).waiting)),
        Err(Failure::Unreachable(_, error)) if error.kind() == ErrorKind::TimedOut => Some(PROBE_TIMEOUT),
        Err(_) => None,
    }
}

/// Linux's counts of TCP segments. They are zero on other systems.
#[derive(Debug, Clone, Copy)]
struct TcpSegmentCounts {
    all: u64,
    lost: u64,
}

impl TcpSegmentCounts {
    fn read() -> Self {
        let [snmp, netstat] =
            ["/proc/net/snmp", "/proc/net/netstat"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
        Self {
            all: parse_counter(&snmp, "InSegs").max(parse_counter(&snmp, "OutSegs")),
            lost: parse_counter(&snmp, "RetransSegs") + parse_counter(&netstat, "TCPOFOQueue"),
        }
    }

    fn loss_since(self, before: Self) -> f64 {
        let lost = self.lost.saturating_sub(before.lost);
        if lost < LOST_SEGMENTS_MIN { 0.0 } else { lost as f64 / self.all.saturating_sub(before.all).max(lost) as f64 }
    }
}

/// Returns a counter from a table in which each line of names is followed by a line of values.
fn parse_counter(table: &str, name: &str) -> u64 {
    let mut cells =
        table.lines().zip(table.lines().skip(1)).flat_map(|(names, values)| names.split(' ').zip(values.split(' ')));
    cells.find(|(found, _)| *found == name).and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_from_the_line_below_their_name() {
        let table = "Ip: Forwarding InReceives\nIp: 2 70\nTcp: MaxConn InSegs RetransSegs\nTcp: -1 900 12\n";
        assert_eq!(["InSegs", "RetransSegs", "Other"].map(|name| parse_counter(table, name)), [900, 12, 0]);
    }

    #[test]
    fn a_few_lost_segments_are_no_sign_of_congestion() {
        let before = TcpSegmentCounts { all: 1000, lost: 100 };
        assert_eq!(TcpSegmentCounts { all: 1100, lost: 110 }.loss_since(before), 0.0);
        assert_eq!(TcpSegmentCounts { all: 2000, lost: 150 }.loss_since(before), 0.05);
    }
}
