//! Runs the reference client, which uses `tungstenite`, against a real relay.

use std::io::Write;
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::{Desktop, Device, Phone, Runner, Update, random_fraction};
use crate::harness::Server;
use crate::support::wait_until;

/// A desktop and a phone of one account, polled alternately on one thread.
struct DevicePair {
    desktop: Runner<Desktop>,
    phone: Runner<Phone>,
    revision: u64,
}

impl DevicePair {
    fn start(server: &Server, secret: &str, desktop: Desktop, phone: Phone) -> Self {
        let url = format!("ws://{}", server.address());
        let desktop = Runner::new(&url, secret, "desktop", desktop).unwrap();
        let phone = Runner::new(&url, secret, "mobile", phone).unwrap();
        Self { desktop, phone, revision: 0 }
    }

    /// Runs both devices until the phone receives a frame that satisfies `is_expected`. Meanwhile the desktop echoes
    /// calls and sends snapshots of the watched sessions.
    #[track_caller]
    fn run_until_phone_receives(&mut self, what: &str, mut is_expected: impl FnMut(&Value) -> bool) {
        wait_until(what, || {
            let now = self.desktop.time_since_unix_epoch();
            for session in self.desktop.device.watched_sessions(now) {
                self.revision += 1;
                let update = Update { session: &session, thread: None, settlement_epoch: 0, revision: self.revision };
                self.desktop.device.queue_snapshot(now, update, || json!("state"));
            }
            if let Ok(Some(frame)) = self.desktop.next_frame(Duration::ZERO)
                && frame["type"] == "rpc.request"
            {
                self.desktop.device.send_final_reply(&frame, &frame["params"]);
            }
            matches!(self.phone.next_frame(Duration::ZERO), Ok(Some(frame)) if is_expected(&frame))
        });
    }

    #[track_caller]
    fn run_until_disconnected(mut self) -> (Desktop, Phone) {
        wait_until("the desktop misses the relay", || self.desktop.next_frame(Duration::ZERO).is_err());
        wait_until("the phone misses the relay", || self.phone.next_frame(Duration::ZERO).is_err());
        (self.desktop.device, self.phone.device)
    }
}

#[test]
fn a_phone_can_call_and_watch_before_and_after_a_relay_restart() {
    let mut server = Server::start_default();
    let ann = server.create_account("ann");
    let [desktop_id, phone_id] = ["desktop", "mobile"].map(|device_type| ann.add_device(device_type));
    let secret = ann.secret.clone();
    let mut desktop = Desktop::new(&desktop_id, random_fraction);
    let mut phone = Phone::new(&phone_id, &desktop_id, random_fraction);
    phone.watch_session(Some("s"));
    for round in 0..2 {
        let mut pair = DevicePair::start(&server, &secret, desktop, phone);
        // The first update shows that both devices have registered.
        pair.run_until_phone_receives("an update", |frame| frame["payload"]["snapshot"] == "state");
        let call_id = pair.phone.device.call_desktop("echo", &json!({"round": round}));
        let mut reply = Value::Null;
        pair.run_until_phone_receives("a reply", |frame| {
            reply = frame.clone();
            frame["type"] == "rpc.response"
        });
        assert_eq!((&reply["id"], &reply["result"]), (&json!(call_id), &json!({"round": round})), "{reply}");
        server.crash_and_restart();
        (desktop, phone) = pair.run_until_disconnected();
        assert!(!desktop.relay_link_mut().is_registered() && !phone.relay_link_mut().is_registered());
    }
}

#[test]
fn part_of_a_frame_counts_as_the_answer_to_a_heartbeat() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("ws://{}", listener.local_addr().unwrap());
    let relay = thread::spawn(move || {
        let mut socket = tungstenite::accept(listener.accept().unwrap().0).unwrap();
        socket.read().unwrap();
        socket.send(json!({"type": "registered"}).to_string().into()).unwrap();
        socket
    });
    let mut phone = Runner::new(&url, "secret", "mobile", Phone::new("p", "d", random_fraction)).unwrap();
    wait_until("the phone registers", || phone.next_frame(Duration::ZERO).unwrap().is_some());
    let mut socket = relay.join().unwrap();
    let registered_at = phone.device.relay_link_mut().last_input_at();
    socket.get_mut().write_all(b"\x81\x64{").unwrap();
    wait_until("the link records the input", || {
        assert_eq!(phone.next_frame(Duration::ZERO).unwrap(), None);
        phone.device.relay_link_mut().last_input_at() > registered_at
    });
}
