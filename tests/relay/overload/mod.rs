//! Input that arrives faster than the relay can store or deliver it. `perf/compare overload` measures the memory.

mod abandoned_posts;
mod large_replays;
mod waiting_uploads;

use crate::support::held_thread::HeldThread;
use crate::support::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const JSON: (&str, &str) = ("content-type", "application/json");
/// A relay without tokens ignores this header.
const MAIN_TOKEN: (&str, &str) = ("authorization", "Bearer main");

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Activity,
    Sessions,
}

impl Protocol {
    const BOTH: [Self; 2] = [Self::Activity, Self::Sessions];

    fn other(self) -> Self {
        match self {
            Self::Activity => Self::Sessions,
            Self::Sessions => Self::Activity,
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Activity => "/events",
            Self::Sessions => "/aep/events",
        }
    }

    /// Returns an event that must be stored before its POST gets a response.
    fn event(self, number: usize, padding: usize) -> String {
        let content = format!(r#"{{"text":"{}"}}"#, "a".repeat(padding));
        match self {
            Self::Activity => event("s", number as u64).data(&content).build(),
            Self::Sessions => session_event(&format!("e{number}"), "task.submitted", &content),
        }
    }

    fn request(self, number: usize, padding: usize) -> Vec<u8> {
        request_bytes("POST", self.path(), &[JSON, MAIN_TOKEN], self.event(number, padding).as_bytes())
    }

    fn post(self, relay: &Relay, number: usize, padding: usize) -> Response {
        Http::send_on_new_connection(relay, self.request(number, padding)).1
    }

    fn stall_disk(self, relay: &Relay) -> HeldThread {
        match self {
            Self::Activity => HeldThread::hold(relay, "history"),
            Self::Sessions => HeldThread::hold(relay, "store"),
        }
    }

    fn stored_events(self, relay: &Relay) -> usize {
        match self {
            Self::Activity => relay.metric_sum("history_events", "") as usize,
            Self::Sessions => relay.metric_sum("session_pending", "") as usize,
        }
    }
}

fn session_event(id: &str, kind: &str, payload: &str) -> String {
    let envelope = r#""aep_version":"0.1","source":"agent:a","created_at":"2026-01-01T00:00:00Z""#;
    format!(r#"{{{envelope},"id":"{id}","type":"{kind}","payload":{payload}}}"#)
}

/// Starts a relay that stores both protocols' events, and lets 1 MiB of input wait.
fn start_relay(configure: impl FnOnce(&mut Options)) -> Relay {
    let relay = Relay::start(|options| {
        options.env("AEP_DATA_DIR", scratch_path("overload").display());
        options.env("AEP_HISTORY", "on").env("AEP_SESSIONS", "on");
        options.env("AEP_MAX_BODY", 256 * KIB).env("AEP_RECEIVE_BYTES", MIB);
        configure(options);
    });

    let payload = r#"{"types":"task.*","delivery_mode":"at_least_once"}"#;
    let subscription = session_event("subscribe", "subscription.requested", payload);
    assert_eq!(relay.request("POST", "/aep/events", &[JSON], subscription.as_bytes()).json()["accepted"], 1);
    relay
}

/// Returns the bytes of incomplete and of waiting input.
fn input_bytes(relay: &Relay) -> usize {
    relay.metric_sum("receiving_bytes", "") as usize
}

/// Waits until `count` connections are open, besides the one that asks.
#[track_caller]
fn wait_for_connections(relay: &Relay, count: u64) {
    wait_until("the other connections are released", || relay.metric_sum("connections", "") == count + 1);
}

fn send(relay: &Relay, request: &[u8]) -> Http {
    let mut http = Http::connect(relay);
    http.send(request);
    http
}
