//! The routing of timeline updates, and the relay's update queue for each phone (protocol §5).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::harness::{
    DeviceConnection, Server, event_frame, expect_error, expect_no_pending_frames, phone_register_frame,
};
use crate::support::{frame_bytes, opcode, wait_until};

/// A size in bytes that exceeds the kernel's socket buffers.
const BEYOND_SOCKETS: usize = 8 << 20;

/// Builds a desktop's update frame. `snapshot` is JSON text.
pub fn timeline_update_frame(
    generation: &Value,
    session: &str,
    thread: &str,
    version: (u64, u64),
    snapshot: &str,
) -> String {
    let (epoch, revision) = version;
    let payload = json!({
        "appSessionId": session, "threadId": thread, "authorizationGeneration": generation,
        "settlementEpoch": epoch, "revision": revision,
    });
    let payload = payload.to_string();
    let payload = payload.trim_end_matches('}');
    format!(r#"{{"type":"event","eventType":"chat:timeline-updated","payload":{payload},"snapshot":{snapshot}}}}}"#)
}

fn sized_snapshot(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes))
}

/// Reads the next frame, which must be an update. Returns its thread, revision and snapshot length.
#[track_caller]
fn expect_update(phone: &mut DeviceConnection) -> (String, u64, usize) {
    let payload = phone.expect_event("chat:timeline-updated");
    let text = payload["snapshot"].as_str().expect("a snapshot that is text");
    (payload["threadId"].as_str().unwrap().to_owned(), payload["revision"].as_u64().unwrap(), text.len())
}

/// A phone that has stopped reading in the middle of a large update, so that later updates queue up in the relay.
struct StalledPhone {
    desktop: DeviceConnection,
    phone: DeviceConnection,
    witness: DeviceConnection,
    generation: Value,
}

impl StalledPhone {
    /// Stalls a phone. The relay must have one core, so that an event that reaches `witness` proves that all earlier
    /// frames were processed.
    #[track_caller]
    fn new(server: &Server) -> Self {
        let ann = server.create_account("ann");
        let mut desktop = ann.connect_new_desktop();
        let [mut phone, witness] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
        phone.watch_session("s");
        let generation = desktop.expect_interest_update("s", true)["authorizationGeneration"].take();
        desktop.send_text(timeline_update_frame(&generation, "s", "large", (0, 0), &sized_snapshot(BEYOND_SOCKETS)));
        assert_eq!(phone.read_exact(1), [0x80 | opcode::TEXT]);
        Self { desktop, phone, witness, generation }
    }

    fn send_update(&mut self, thread: &str, revision: u64, bytes: usize) {
        self.desktop.send_text(timeline_update_frame(
            &self.generation,
            "s",
            thread,
            (0, revision),
            &sized_snapshot(bytes),
        ));
    }

    /// Resumes reading, and returns the thread, revision and snapshot length of each queued update.
    #[track_caller]
    fn read_queued_updates(&mut self) -> Vec<(String, u64, usize)> {
        self.send_update("last", 0, 0);
        self.desktop.send_event("settled", json!({}));
        self.witness.expect_event("settled");
        let length = self.phone.read_exact(9);
        assert_eq!(length[0], 127, "eight bytes of length");
        let length = u64::from_be_bytes(length[1..].try_into().unwrap());
        assert!(length > BEYOND_SOCKETS as u64);
        self.phone.read_exact(usize::try_from(length).unwrap());
        self.phone.expect_event("settled");
        let phone = &mut self.phone;
        std::iter::repeat_with(|| expect_update(phone)).take_while(|(thread, ..)| thread != "last").collect()
    }
}

fn single_core_server() -> Server {
    Server::start(|options| {
        options.env("AEP_CORES", 1);
    })
}

fn expected_updates(updates: &[(&str, u64, usize)]) -> Vec<(String, u64, usize)> {
    updates.iter().map(|(thread, revision, length)| ((*thread).to_owned(), *revision, *length)).collect()
}

#[test]
fn an_update_is_forwarded_with_only_its_authorization_generation_removed() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s:skills-agent");
    let generation = desktop.expect_interest_update("s", true)["authorizationGeneration"].take();
    let written = r#"{ "n":1.50, "a":[1e300,"\u00e9€"] }"#;
    for (revision, session) in ["s", "s:skills-agent"].into_iter().enumerate() {
        desktop.send_text(
            timeline_update_frame(&generation, session, "t", (0, revision as u64), written).replace("\"t\"", "null"),
        );
        let text = phone.read_text();
        assert!(text.contains(written) && !text.contains("authorizationGeneration"), "{text}");
        let mut payload = serde_json::from_str::<Value>(&text).unwrap()["payload"].take();
        payload["snapshot"].take();
        let expected = json!({
            "appSessionId": session, "threadId": null, "settlementEpoch": 0, "revision": revision, "snapshot": null,
        });
        assert_eq!(payload, expected, "the session as the desktop wrote it");
    }
}

#[test]
fn an_update_reaches_the_phones_that_watch_its_session_and_no_others() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let [mut desktop, mut foreign] = [ann.connect_new_desktop(), bob.connect_new_desktop()];
    let mut watch = |session: &str| {
        let mut phone = ann.connect_new_phone(&desktop.id);
        phone.watch_session(session);
        (phone, desktop.expect_interest_update(session, true)["authorizationGeneration"].take())
    };
    let (mut a, of_a) = watch("a");
    let (mut b, of_b) = watch("b");
    let mut stranger = bob.connect_new_phone(&foreign.id);
    stranger.watch_session("a");
    let of_stranger = foreign.expect_interest_update("a", true)["authorizationGeneration"].take();
    // An update is dropped if its generation is unknown, or belongs to another session or account.
    for generation in [&json!(""), &json!("old"), &of_b, &of_stranger] {
        desktop.send_text(timeline_update_frame(generation, "a", "dropped", (9, 9), "\"\""));
    }
    desktop.send_text(timeline_update_frame(&of_a, "a", "t", (0, 1), "\"\""));
    desktop.send_text(timeline_update_frame(&of_b, "b", "t", (0, 2), "\"\""));
    foreign.send_text(timeline_update_frame(&of_stranger, "a", "t", (0, 3), "\"\""));
    assert_eq!([&mut a, &mut b, &mut stranger].map(|phone| expect_update(phone).1), [1, 2, 3]);
}

#[test]
fn an_update_after_lease_expiry_is_dropped_and_a_new_lease_has_a_new_generation() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_LEASE_TIME", 0.2);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    let first = desktop.expect_interest_update("s", true);
    let deadline = Duration::from_millis(first["expiresAt"].as_u64().unwrap() + 10);
    wait_until("the lease ends", || SystemTime::now().duration_since(UNIX_EPOCH).unwrap() > deadline);
    desktop.send_text(timeline_update_frame(&first["authorizationGeneration"], "s", "lost", (0, 1), "\"\""));
    // On a busy machine, the new lease may expire too. Renew it until an update arrives.
    let mut revision = 1;
    wait_until("an update under the new lease", || {
        phone.watch_session("s");
        // Expiry is not reported, so the desktop's next frame is about the new lease.
        let received = desktop.expect_interest_update("s", true);
        assert_ne!(received["authorizationGeneration"], first["authorizationGeneration"]);
        revision += 1;
        desktop.send_text(timeline_update_frame(&received["authorizationGeneration"], "s", "t", (0, revision), "\"\""));
        desktop.send_event("behind", json!({}));
        phone.read_json()["payload"]["threadId"] == "t"
    });
}

#[test]
fn an_update_with_a_missing_or_mistyped_member_is_an_invalid_payload() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    let generation = desktop.expect_interest_update("s", true)["authorizationGeneration"].take();
    let good = timeline_update_frame(&generation, "s", "t", (3, 4), "{}");
    for (written, instead) in [
        (r#""appSessionId":"s""#, r#""appSessionId":7"#),
        (r#""appSessionId":"s","#, ""),
        (r#""threadId":"t""#, r#""threadId":7"#),
        (r#""threadId":"t","#, ""),
        (r#""settlementEpoch":3"#, r#""settlementEpoch":-3"#),
        (r#""settlementEpoch":3"#, r#""settlementEpoch":3.0"#),
        (r#""revision":4"#, r#""revision":"4""#),
        (r#""revision":4"#, r#""revision":4,"revision":4"#),
        (r#","snapshot":{}"#, ""),
    ] {
        assert!(good.contains(written));
        desktop.send_text(good.replace(written, instead));
        expect_error(&mut desktop, "invalidPayload");
    }
    desktop.send_text(good);
    assert_eq!(phone.expect_event("chat:timeline-updated")["revision"], 4);
}

#[test]
fn conflicting_snapshots_disconnect_the_phone_which_can_then_reconnect() {
    let server = Server::start(|options| {
        // Keep the first snapshot queued until the second one arrives.
        options.env("AEP_DEVICE_FLUSH_INTERVAL", 10);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    let generation = desktop.expect_interest_update("s", true)["authorizationGeneration"].take();
    let frames = ["1", "1", "2"].map(|snapshot| timeline_update_frame(&generation, "s", "t", (0, 1), snapshot));
    desktop.send(frames.map(|frame| frame_bytes(true, opcode::TEXT, frame.as_bytes())).concat());
    phone.expect_close(4002);
    desktop.expect_interest_update("s", false);
    let mut phone = ann.register("mobile", &phone_register_frame(&phone.id, &desktop.id));
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_newer_revision_replaces_the_queued_one_and_keeps_its_position() {
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    for (thread, revision) in [("a", 1), ("b", 5), ("a", 2), ("b", 4), ("b", 5), ("c", 1), ("a", 3)] {
        held.send_update(thread, revision, 1);
    }
    assert_eq!(
        held.read_queued_updates(),
        expected_updates(&[("a", 3, 1), ("b", 5, 1), ("c", 1, 1)]),
        "older and identical ones are ignored"
    );
    assert_eq!(server.metric_sum("device_updates_dropped_total", ""), 0);
}

#[test]
#[ignore = "slow"]
fn a_phone_that_does_not_read_gets_the_newest_state_and_is_never_closed_for_it() {
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    for revision in 1..=200 {
        held.send_update("t", revision, 200 << 10);
    }
    assert_eq!(held.read_queued_updates(), expected_updates(&[("t", 200, 200 << 10)]), "40 MB were offered");
    held.phone.send_text(r#"{"type":"heartbeat"}"#);
    assert_eq!(held.phone.read_json()["type"], "pong");
}

#[test]
fn queueing_more_than_16_threads_evicts_the_oldest_update() {
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    let threads: Vec<String> = (0..20).map(|index| format!("t{index:02}")).collect();
    threads.iter().for_each(|thread| held.send_update(thread, 1, 1));
    // The end marker that `read_queued_updates` sends takes one of the 16 slots.
    let kept: Vec<String> = held.read_queued_updates().into_iter().map(|(thread, ..)| thread).collect();
    assert_eq!(kept, threads[5..]);
    assert_eq!(server.metric_sum("device_updates_dropped_total", ""), 5);
}

#[test]
fn queueing_more_than_1_mib_evicts_the_oldest_update() {
    const PART: usize = 300 << 10;
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    for thread in ["a", "b", "c", "d", "e"] {
        held.send_update(thread, 1, PART);
    }
    assert_eq!(held.read_queued_updates(), expected_updates(&[("c", 1, PART), ("d", 1, PART), ("e", 1, PART)]));
    assert_eq!(server.metric_sum("device_updates_dropped_total", ""), 2);
}

#[test]
fn one_oversized_snapshot_is_queued_separately_and_a_newer_one_replaces_it() {
    const REGULAR: usize = 400 << 10;
    const OVERSIZED: usize = 600 << 10;
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    for (thread, bytes) in [("a", REGULAR), ("x", OVERSIZED), ("y", OVERSIZED), ("b", REGULAR)] {
        held.send_update(thread, 1, bytes);
    }
    assert_eq!(
        held.read_queued_updates(),
        expected_updates(&[("a", 1, REGULAR), ("y", 1, OVERSIZED), ("b", 1, REGULAR)])
    );
    assert_eq!(server.metric_sum("device_updates_dropped_total", ""), 1);
}

#[test]
fn a_thread_never_has_both_a_small_and_an_oversized_update_queued() {
    const OVERSIZED: usize = 600 << 10;
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    for (thread, revision, bytes) in
        [("a", 1, 1), ("a", 2, OVERSIZED), ("b", 1, OVERSIZED), ("b", 2, 1), ("c", 1, 1), ("c", 2, OVERSIZED)]
    {
        held.send_update(thread, revision, bytes);
    }
    let mut waited = held.read_queued_updates();
    waited.sort();
    assert_eq!(waited, expected_updates(&[("b", 2, 1), ("c", 2, OVERSIZED)]), "b took the slot from a");
}

#[test]
fn queued_updates_are_discarded_when_the_lease_ends() {
    let server = single_core_server();
    let mut held = StalledPhone::new(&server);
    held.send_update("void", 1, 1);
    let interest = |active: bool| event_frame("chat:timeline-interest", json!({"appSessionId": "s", "active": active}));
    held.phone.send_text(interest(false).to_string());
    held.desktop.expect_interest_update("s", false);
    held.phone.send_text(interest(true).to_string());
    held.generation = held.desktop.expect_interest_update("s", true)["authorizationGeneration"].take();
    held.send_update("new", 1, 1);
    assert_eq!(held.read_queued_updates(), expected_updates(&[("new", 1, 1)]));
}
