//! A device's new connection replaces its old one, whose further frames are ignored (protocol §2).

use serde_json::{Value, json};

use crate::harness::{
    DeviceConnection, Server, call_frame, event_frame, expect_error_and_close, expect_no_pending_frames,
    phone_register_frame, read_close_frame, register_frame, reply_frame,
};
use crate::support::{frame_bytes, opcode, wait_until};

const REPLACED: (u16, &str) = (4001, "replaced");

#[track_caller]
fn expect_replaced(route: &mut DeviceConnection) {
    let (code, reason) = read_close_frame(route);
    assert_eq!((code, &*reason), REPLACED);
}

#[test]
fn replacing_a_desktop_fails_its_open_calls_without_a_grace_period() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut old = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&old.id);
    phone.send_call(1);
    let request = old.expect_call();
    let mut new = ann.register("desktop", &old.register_frame_with_resume_token());
    expect_replaced(&mut old);
    // The call's error and the status event may arrive in either order.
    let mut failed = 0;
    let mut connected = 0;
    for _ in 0..2 {
        let received = phone.read_json();
        failed += u8::from(
            received["error"]["code"] == -32011 && received["error"]["retryable"] == false && received["id"] == 1,
        );
        connected += u8::from(received["payload"]["status"] == "connected");
    }
    assert_eq!((failed, connected), (1, 1), "it may have run, and the desktop is there");
    new.send_reply(&request, "from another connection");
    expect_no_pending_frames(&mut phone, &mut new);
}

#[test]
fn the_newest_of_three_rapid_registrations_wins_and_the_others_are_replaced() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_INTERVAL", 0.5);
    });
    let ann = server.create_account("ann");
    let mut first = ann.connect_new_desktop();
    let mut others = [(); 2].map(|()| ann.connect_and_send("desktop", &register_frame(&first.id)));
    expect_replaced(&mut first);
    // The two registrations race, so either may win.
    let frames = others.each_mut().map(|ws| ws.expect_frame());
    let responses = frames.iter().filter(|frame| frame.opcode == opcode::TEXT).count();
    let closes = frames.iter().filter(|frame| frame.payload.starts_with(&4001_u16.to_be_bytes())).count();
    assert_eq!((responses, closes), (1, 1), "{frames:?}");
    let response = frames.iter().find_map(|frame| serde_json::from_slice::<Value>(&frame.payload).ok()).unwrap();
    assert_eq!(response["generation"], 2, "the other one was never registered");
}

#[test]
fn clients_competing_for_one_device_are_throttled_to_the_register_interval() {
    const INTERVAL_MS: u64 = 100;
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_INTERVAL", 0.1);
    });
    let ann = server.create_account("ann");
    let mut owner = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&owner.id);
    let time = |route: &DeviceConnection| route.response["expiresAt"].as_u64().unwrap();
    for generation in 2..12 {
        // The replaced client reconnects immediately.
        let newest = ann.register("desktop", &register_frame(&owner.id));
        expect_replaced(&mut owner);
        assert_eq!(newest.response["generation"], generation);
        let apart = time(&newest) - time(&owner);
        assert!(apart + 2 >= INTERVAL_MS, "registrations have their pace, by the relay's own times: {apart} ms");
        owner = newest;
        phone.expect_device_status(&owner.id, "connected");
        expect_no_pending_frames(&mut phone, &mut owner);
    }
}

#[test]
fn the_later_of_two_quick_resumes_always_owns_the_device() {
    const ROUNDS: u32 = 100;
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut owner = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&owner.id);
    let resume = owner.register_frame_with_resume_token();
    for round in 0..ROUNDS {
        // The previous connection is idle, but still open.
        let mut second = ann.register("desktop", &resume);
        let mut third = ann.register("desktop", &resume);
        for old in [&mut owner, &mut second] {
            let late = [event_frame("late", json!({})), reply_frame(&call_frame(round), "late")];
            for frame in late {
                old.send_if_open(frame_bytes(true, opcode::TEXT, frame.to_string().as_bytes()));
            }
            expect_replaced(old);
        }
        phone.send_call(round);
        let request = third.expect_call();
        third.send_reply(&request, "new");
        let mut statuses = 0;
        let reply = loop {
            let received = phone.read_json();
            if received["type"] == "rpc.response" {
                break received;
            }
            assert_eq!(received["payload"]["status"], "connected", "{received}");
            statuses += 1;
        };
        assert_eq!((&reply["result"], statuses), (&json!("new"), 2), "{reply}");
        owner = third;
    }
    assert_eq!(owner.response["generation"], 2 * ROUNDS + 1);
}

#[test]
fn closing_an_old_connection_does_not_affect_the_new_one() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut old = ann.connect_new_phone(&desktop.id);
    old.watch_session("s");
    desktop.expect_interest_update("s", true);
    let mut new = ann.register("mobile", &phone_register_frame(&old.id, &desktop.id));
    desktop.expect_interest_update("s", false);
    new.watch_session("s");
    desktop.expect_interest_update("s", true);
    expect_replaced(&mut old);
    drop(old);
    expect_no_pending_frames(&mut new, &mut desktop);
    assert_eq!(ann.fetch_device(&new.id)["status"], "connected");
}

#[test]
fn a_device_of_another_account_is_never_replaced() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    expect_error_and_close(
        bob.connect_and_send("desktop", &register_frame(&desktop.id)),
        "deviceOwnershipFailed",
        1008,
    );
    expect_no_pending_frames(&mut phone, &mut desktop);
    wait_until("one route each", || server.fetch_healthz()["devices"]["routes"] == 2);
}
