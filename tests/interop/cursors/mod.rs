//! Real clients with cursors lose no event without notice: the manual's dashboards in Chromium and Firefox, and
//! common SSE libraries.
//!
//! Each client runs four times at once: directly and through Caddy, with compression on and off. All of them go through
//! the same faults together, so that the suite waits for each restart only once.

pub mod dashboards;
mod python_example;
mod restartable_relay;
mod sse_libraries;

use std::collections::HashSet;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use self::restartable_relay::{BODY_BYTES, RestartableRelay};
use crate::support::*;

/// The line that a client shows for a gap notice.
const GAP: &str = "Some events are missing";
/// Longer than the reconnection delay of every client, so that each one tries while the relay is down.
const DOWNTIME: Duration = Duration::from_secs(7);
/// Allows for the clients' longest reconnection delays on a busy machine.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The events of the burst are just short enough to be compressed on a WebSocket.
const BURST_EVENT_BYTES: usize = 30_000;

/// What one client shows.
#[derive(Debug, Clone)]
struct ClientView {
    client: String,
    /// Whether the client has reported that its stream is live.
    is_live: bool,
    /// `SESSION SEQ` for each event, and [`GAP`] for each gap notice.
    lines: Vec<String>,
}

/// Two relays, their clients, and the lines that every client must show.
struct FaultScenario<F> {
    sites: [RestartableRelay; 2],
    views: F,
    expected: Vec<String>,
}

/// Puts clients through every fault. `connect` starts them, and returns a function that reads what they show.
fn assert_clients_survive_all_faults<F: FnMut() -> Vec<ClientView>>(connect: impl FnOnce(&[RestartableRelay]) -> F) {
    let sites = ["off", "on"].map(RestartableRelay::start);
    let mut trial = FaultScenario { views: connect(&sites), sites, expected: Vec::new() };
    trial.wait_for_all_clients("connecting", |view| view.is_live);
    trial.disconnect_before_first_event();
    trial.restart_relays();
    trial.overflow_client_queues();
    trial.crash_relays();
}

impl<F: FnMut() -> Vec<ClientView>> FaultScenario<F> {
    fn disconnect_before_first_event(&mut self) {
        let events = self.add_expected_events("cut", 0..3, 0);
        for site in &self.sites {
            site.direct.simulate_outage(|| site.proxied.simulate_outage(|| site.relay.publish(&events)));
        }
        self.wait_for_expected_lines("a cut before the first event");
    }

    fn restart_relays(&mut self) {
        for site in &mut self.sites {
            site.direct.refuse_connections();
            assert!(site.relay.terminate().success());
        }
        thread::sleep(DOWNTIME);
        let events = self.add_expected_events("restart", 0..3, 0);
        self.sites.iter_mut().for_each(|site| site.restart(&events));
        self.wait_for_expected_lines("a restart");
    }

    /// Publishes until every client's queue has overflowed. The relay counts a replay for each such client.
    fn overflow_client_queues(&mut self) {
        let clients = (self.views)().len() as u64 / 2;
        let replays = |sites: &[RestartableRelay; 2]| sites.each_ref().map(|site| site.relay.metric_sum("replays", ""));
        let before = replays(&self.sites);
        self.sites.iter().flat_map(RestartableRelay::fault_proxies).for_each(|wire| wire.hold_traffic(true, true));
        let batch = (BODY_BYTES / BURST_EVENT_BYTES) as u64;
        let mut published = 0;
        while replays(&self.sites).iter().zip(before).any(|(now, before)| now - before < clients) {
            assert!(published < 2000, "60 MB did not fill the clients' queues");
            let events = self.add_expected_events("stall", published..published + batch, BURST_EVENT_BYTES);
            self.sites.iter().for_each(|site| site.relay.publish(&events));
            published += batch;
        }
        self.sites.iter().flat_map(RestartableRelay::fault_proxies).for_each(|wire| wire.release_traffic());
        self.wait_for_expected_lines("a stall");
        let [plain, compressed] =
            self.sites.each_ref().map(|site| site.relay.metric_sum("compression_input_bytes", ""));
        assert!(plain == 0 && compressed > 0, "only one relay compresses");
    }

    fn crash_relays(&mut self) {
        self.expected.push(GAP.to_owned());
        let events = self.add_expected_events("crash", 0..3, 0);
        for site in &mut self.sites {
            site.direct.refuse_connections();
            site.relay.kill();
            site.restart(&events);
        }
        self.wait_for_expected_lines("kill -9");
    }

    /// Returns new events with `padding` bytes that compress poorly, and adds them to the expected lines.
    fn add_expected_events(&mut self, session: &str, seqs: Range<u64>, padding: usize) -> Vec<String> {
        self.expected.extend(seqs.clone().map(|seq| format!("{session} {seq}")));
        seqs.map(|seq| event(session, seq).string_field("pad", &random_text(seq, padding)).build()).collect()
    }

    /// Waits until every client shows exactly the expected lines.
    #[track_caller]
    fn wait_for_expected_lines(&mut self, fault: &str) {
        let expected = self.expected.clone();
        self.wait_for_all_clients(fault, |view| {
            // The protocol allows events from before a restart to be repeated.
            let mut seen = HashSet::new();
            let lines: Vec<_> =
                view.lines.iter().filter(|line| seen.insert(*line) || !line.starts_with("cut")).collect();
            if let Some(at) = (0..lines.len()).find(|at| expected.get(*at) != Some(lines[*at])) {
                panic!("after {fault}, {} shows {:?} instead of {:?}", view.client, lines[at], expected.get(at));
            }
            lines.len() == expected.len()
        });
    }

    #[track_caller]
    fn wait_for_all_clients(&mut self, fault: &str, is_done: impl Fn(&ClientView) -> bool) {
        let deadline = Instant::now() + CLIENT_TIMEOUT;
        loop {
            let views = (self.views)();
            let behind: Vec<_> =
                views.iter().filter(|view| !is_done(view)).map(|view| (&view.client, view.lines.last())).collect();
            if behind.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "after {fault}, these clients stopped at these lines: {behind:#?}");
            thread::park_timeout(Duration::from_millis(200));
        }
    }
}

/// Returns `len` pseudo-random characters.
fn random_text(seed: u64, len: usize) -> String {
    let words =
        std::iter::successors(Some(seed), |word| Some(word.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1)));
    STANDARD.encode(words.map(|word| (word >> 56) as u8).take(len / 4 * 3).collect::<Vec<u8>>())
}
