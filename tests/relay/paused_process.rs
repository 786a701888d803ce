//! Pauses the relay for longer than its timeouts, as a frozen container or heavy swapping would (protocol §1). Input
//! that arrived during the pause must be read before timeouts fire. Silent clients must still time out.

use std::thread;
use std::time::Duration;

use crate::support::*;

/// The length of the pause, which exceeds every timeout that these tests set.
const STOP: Duration = Duration::from_millis(1600);

fn start_with_short_timeouts() -> Relay {
    Relay::start(|options| {
        for name in ["AEP_HEAD_TIME", "AEP_BODY_TIME", "AEP_IDLE_TIME", "AEP_HELLO_TIME"] {
            options.env(name, 1);
        }
    })
}

/// Pauses the relay, runs `act`, and resumes the relay after [`STOP`]. The kernel buffers whatever `act` sends.
fn run_while_paused(relay: &Relay, act: impl FnOnce()) {
    program::pause_process(relay.pid());
    act();
    thread::sleep(STOP);
    relay.signal("CONT");
}

#[test]
fn input_received_during_a_pause_is_read_before_timeouts_fire() {
    let relay = start_with_short_timeouts();
    let body = event("s", 1).build();
    let post = request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes());
    let head_len = post.len() - body.len();

    let mut unready = Ws::connect(&relay);
    let mut kept = Http::connect(&relay);
    kept.expect_still_serves_requests();
    let mut fresh = Http::connect(&relay);
    let mut half_head = Http::connect(&relay);
    half_head.send(&post[..head_len - 10]);
    let mut half_body = Http::connect(&relay);
    half_body.send(&post[..head_len + 10]);
    // A response on the newest connection shows that the relay has read the earlier input.
    Http::connect(&relay).expect_still_serves_requests();

    run_while_paused(&relay, || {
        unready.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#);
        for http in [&mut kept, &mut fresh] {
            http.send("GET /healthz HTTP/1.1\r\nHost: r\r\n\r\n");
        }
        half_head.send(&post[head_len - 10..]);
        half_body.send(&post[head_len + 10..]);
    });
    assert_eq!(unready.read_json()["type"], "hello");
    for http in [&mut kept, &mut fresh] {
        assert_eq!(http.read_response().status, 200);
    }
    for http in [&mut half_head, &mut half_body] {
        http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    }
}

#[test]
fn silent_client_times_out_after_the_process_resumes() {
    let relay = start_with_short_timeouts();
    let mut unready = Ws::connect(&relay);
    let mut kept = Http::connect(&relay);
    kept.expect_still_serves_requests();
    let mut half_head = Http::connect(&relay);
    half_head.send("GET /healthz HT");
    let mut half_body = Http::connect(&relay);
    half_body.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{");
    run_while_paused(&relay, || {
        // None of this input completes the hello, the headers or the body.
        unready.send_frame(true, opcode::PING, b"?");
        half_head.send("TP");
        half_body.send(" ");
    });
    assert_eq!(unready.expect_frame(), Frame { opcode: opcode::PONG, payload: b"?".to_vec() });
    unready.expect_error("hello-required");
    unready.expect_close(1008);
    kept.expect_clean_close();
    for http in [&mut half_head, &mut half_body] {
        http.read_response().expect_error(408, "timeout");
    }
}

/// More input accumulates during the pause than the relay reads in one iteration.
#[test]
fn clients_read_in_later_iterations_after_a_pause_do_not_time_out() {
    const CLIENTS: usize = 120;
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 1).env("AEP_HEAD_TIME", 1);
    });
    let begin = "GET /healthz HTTP/1.1\r\nHost: r\r\nX: ";
    let rest = format!("{}\r\n\r\n", "x".repeat(60_000));
    let mut clients: Vec<Http> = (0..CLIENTS).map(|_| Http::connect(&relay)).collect();
    for http in &mut clients {
        http.send(begin);
    }
    Http::connect(&relay).expect_still_serves_requests();
    run_while_paused(&relay, || clients.iter_mut().for_each(|http| http.send(&rest)));
    for http in &mut clients {
        assert_eq!(http.read_response().status, 200);
    }
}
