//! Tests of messages, the close handshake and pings on one WebSocket.

use super::*;
use crate::engine::service::Liveness;

fn test_websocket() -> WebSocket {
    websocket_with_limit(100)
}

fn websocket_with_limit(message_bytes_max: usize) -> WebSocket {
    let ping_after = Duration::from_secs(30);
    let silence_max = Duration::from_secs(90);
    websocket_with_liveness(message_bytes_max, Liveness::Silence { ping_after, silence_max })
}

fn websocket_with_liveness(message_bytes_max: usize, liveness: Liveness) -> WebSocket {
    let rules = WebSocketRules {
        message_bytes_max,
        first_message_bytes_max: message_bytes_max / 2,
        fragments_max: 10,
        queue_bytes_max: 1000,
        liveness,
        slows: true,
    };
    WebSocket::new(WebSocketUpgrade { group: Group(0), accept: [b'x'; 28], rules: Arc::new(rules) }, Now(0))
}

/// Builds a client frame. Its masking key is zero, so masking leaves the payload unchanged.
fn client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first, 0x80 | u8::try_from(payload.len()).unwrap(), 0, 0, 0, 0];
    frame.extend_from_slice(payload);
    frame
}

/// Feeds the input in two parts, split at `split`. Returns the decoded steps and the replies.
fn feed_split_input(ws: &mut WebSocket, input: &[u8], split: usize) -> (Vec<String>, Vec<u8>) {
    let mut log = Vec::new();
    let mut out = Vec::new();
    for piece in [&input[..split], &input[split..]] {
        let mut piece = piece.to_vec();
        let mut at = 0;
        loop {
            let (used, step) = ws.decode_next(&mut piece[at..], &mut out);
            at += used;
            match step {
                WebSocketStep::Need => break,
                WebSocketStep::Text(payload) => log.push(format!("text {}", String::from_utf8_lossy(&payload))),
                WebSocketStep::TooLarge => log.push("too large".to_owned()),
                WebSocketStep::Done | WebSocketStep::Invalid(_, None) => {}
                WebSocketStep::Closed(ending) | WebSocketStep::Invalid(_, Some(ending)) => {
                    log.push(format!("{ending:?}"));
                    return (log, out);
                }
            }
        }
    }
    (log, out)
}

#[track_caller]
fn assert_steps_and_replies(input: &[u8], log: &[&str], out: &[u8]) {
    for split in 0..=input.len() {
        let (was, sent) = feed_split_input(&mut test_websocket(), input, split);
        assert_eq!(was, log, "split at {split}");
        assert_eq!(sent, out, "split at {split}");
    }
}

#[test]
fn messages_pass_and_pings_are_answered_between_them() {
    let input =
        [client_frame(0x81, b"one"), client_frame(0x89, b"p"), client_frame(0x8a, b""), client_frame(0x81, b"two")];
    assert_steps_and_replies(&input.concat(), &["text one", "text two"], b"\x8a\x01p");
}

#[test]
fn oversized_first_message_is_reported_once_and_pings_still_get_pongs() {
    let input =
        [client_frame(0x01, &[b'x'; 51]), client_frame(0x89, b"p"), client_frame(0x80, b"x"), client_frame(0x88, b"")];
    assert_steps_and_replies(&input.concat(), &["too large", "Peer"], b"\x8a\x01p\x88\x00");
    let input = [client_frame(0x81, &[b'x'; 50]), client_frame(0x81, &[b'x'; 100]), client_frame(0x88, b"")];
    let (log, _) = feed_split_input(&mut test_websocket(), &input.concat(), 7);
    assert_eq!(log.len(), 3, "the second message should have the general size limit: {log:?}");
}

#[test]
fn message_timeout_starts_at_the_first_byte_and_content_extends_it() {
    let mut ws = websocket_with_limit(1 << 20);
    let mut at = |bytes: &[u8], second: u64| {
        let mut bytes = bytes.to_vec();
        let mut used = 0;
        let mut out = Vec::new();
        while used < bytes.len() {
            used += ws.decode_next(&mut bytes[used..], &mut out).0;
        }
        ws.record_upload_progress(Now(second * 1000), Duration::from_secs(30));
        ws.upload_timer_mut().map(|upload| upload.deadline().0 / 1000)
    };
    let large = |first: u8| [&[first, 0xfe, 0x30, 0, 0, 0, 0, 0][..], &[b'x'; 0x3000]].concat();
    assert_eq!(at(&client_frame(0x81, b"whole"), 5), None);
    assert_eq!(at(b"\x01", 10), Some(40), "a partial frame header should start the timeout");
    assert_eq!(at(&large(0x01)[1..], 35), Some(46));
    assert_eq!(at(&client_frame(0x89, &[b'p'; 125]).repeat(200), 40), Some(46), "pings");
    assert_eq!(at(&large(0x00), 44), Some(55));
    // The next message gets a new timeout.
    assert_eq!(at(&[client_frame(0x80, b""), vec![0x81]].concat(), 50), Some(80));
    ws.on_close_queued();
    assert!(ws.upload_timer_mut().is_none());
}

/// Runs the liveness checks from `from` to `until`, in seconds. Returns the second at which the connection ends.
fn run_liveness_checks(ws: &mut WebSocket, from: u64, until: u64) -> Option<u64> {
    let mut now = Now(from * 1000);
    while now.0 <= until * 1000 {
        match ws.on_deadline(now, Now(0), true, &mut Vec::new()) {
            LivenessResult::TooLong => return Some(now.0 / 1000),
            LivenessResult::Ping(next) | LivenessResult::Until(next) => {
                assert!(next.0 > now.0, "the next check must be in the future");
                now = Now(next.0);
            }
        }
    }
    None
}

#[test]
fn if_silence_is_tolerated_an_idle_peer_is_flagged_not_closed_until_it_is_active_again() {
    assert_eq!(run_liveness_checks(&mut test_websocket(), 0, 1000), Some(90));
    let mut ws = test_websocket();
    ws.set_tolerate_peer_silence(true);
    assert_eq!((run_liveness_checks(&mut ws, 0, 89), ws.is_peer_silent()), (None, false));
    assert_eq!((run_liveness_checks(&mut ws, 90, 1000), ws.is_peer_silent()), (None, true));
    assert_eq!([ws.on_activity(Now(1_000_000)), ws.on_activity(Now(1_000_000))], [true, false]);
    assert_eq!((run_liveness_checks(&mut ws, 1000, 1089), ws.is_peer_silent()), (None, false));
}

#[test]
fn probed_peer_must_show_activity_within_ten_seconds() {
    let probed = || {
        let mut ws = test_websocket();
        ws.on_activity(Now(5000));
        ws.send_probe_ping(Now(5000), &mut Vec::new());
        ws.send_probe_ping(Now(9000), &mut Vec::new());
        ws
    };
    let mut unanswered = probed();
    assert_eq!((run_liveness_checks(&mut unanswered, 9, 14), unanswered.is_peer_silent()), (None, false));
    assert_eq!((run_liveness_checks(&mut unanswered, 14, 15), unanswered.is_peer_silent()), (None, true));
    assert_eq!(run_liveness_checks(&mut unanswered, 16, 1000), Some(95), "only the idle timeout closes the connection");
    let [mut answered, mut unread, mut paused] = [(); 3].map(|()| probed());
    answered.on_activity(Now(5000));
    run_liveness_checks(&mut answered, 9, 60);
    unread.on_deadline(Now(15_000), Now(0), false, &mut Vec::new());
    paused.on_deadline(Now(60_000), Now(59_000), true, &mut Vec::new());
    assert_eq!([answered, unread, paused].map(|ws| ws.is_peer_silent()), [false; 3]);
}

#[test]
fn a_close_is_echoed_with_its_code_or_empty() {
    assert_steps_and_replies(&client_frame(0x88, b""), &["Peer"], b"\x88\x00");
    assert_steps_and_replies(&client_frame(0x88, b"\x03\xe8bye"), &["Peer"], b"\x88\x02\x03\xe8");
    assert_steps_and_replies(&[client_frame(0x88, b""), client_frame(0x81, b"late")].concat(), &["Peer"], b"\x88\x00");
}

#[test]
fn protocol_error_closes_with_the_rfc_code() {
    let (log, out) = feed_split_input(&mut test_websocket(), &client_frame(0x88, b"\x03\xed"), 0);
    assert_eq!(log, ["ProtocolError"]);
    assert_eq!(&out[2..4], 1002_u16.to_be_bytes());
    let (_, out) = feed_split_input(&mut test_websocket(), &client_frame(0x81, b"\xff"), 0);
    assert_eq!(&out[2..4], 1007_u16.to_be_bytes());
}

#[test]
fn after_our_close_frame_only_the_peers_close_is_handled() {
    let mut ws = test_websocket();
    ws.on_close_queued();
    let input = [client_frame(0x81, b"one"), client_frame(0x89, b""), client_frame(0x88, b"\x03\xe9")].concat();
    assert_eq!(feed_split_input(&mut ws, &input, 3), (vec!["Peer".to_owned()], Vec::new()));
}

#[test]
fn ping_flood_pauses_input_until_the_pongs_are_sent() {
    let mut ws = test_websocket();
    let mut out = Vec::new();
    let ping = client_frame(0x89, &[0; 100]);
    while ws.accepts_input() {
        ws.decode_next(&mut ping.clone(), &mut out);
        ws.on_replies_queued(out.len() + 500);
    }
    assert!(out.len() <= PONG_BYTES_MAX as usize + 102);
    ws.on_bytes_sent(out.len());
    assert!(!ws.accepts_input(), "500 bytes were queued before the pongs");
    ws.on_bytes_sent(500);
    assert!(ws.accepts_input());
}

#[test]
fn idle_peer_is_pinged_and_then_times_out() {
    let mut ws = test_websocket();
    let mut out = Vec::new();
    let mut at = |ws: &mut WebSocket, second: u64| ws.on_deadline(Now(second * 1000), Now(0), true, &mut out);
    assert_eq!(at(&mut ws, 10), LivenessResult::Until(Deadline(30_000)));
    assert_eq!(at(&mut ws, 30), LivenessResult::Ping(Deadline(60_000)));
    assert_eq!(at(&mut ws, 60), LivenessResult::Ping(Deadline(90_000)));
    assert_eq!(at(&mut ws, 90), LivenessResult::TooLong);
    ws.on_activity(Now(61_000));
    assert_eq!(at(&mut ws, 90), LivenessResult::Until(Deadline(91_000)));
    assert_eq!(out, b"\x89\x00\x89\x00");
}

#[test]
fn idle_time_restarts_after_a_stall_of_the_core() {
    let mut ws = test_websocket();
    let mut out = Vec::new();
    let awake_since = Now(200_000);
    let mut at = |second: u64| ws.on_deadline(Now(second * 1000), awake_since, true, &mut out);
    assert_eq!(at(200), LivenessResult::Ping(Deadline(230_000)));
    assert_eq!(at(230), LivenessResult::Ping(Deadline(260_000)));
    assert_eq!(at(260), LivenessResult::Ping(Deadline(290_000)));
    assert_eq!(at(290), LivenessResult::TooLong);
}

/// Returns a WebSocket that opens at −10 s, is pinged every 30 s, and has an idle timeout of 180 s.
fn websocket_with_periodic_pings() -> WebSocket {
    let every = Duration::from_secs(30);
    let silence_max = Duration::from_secs(180);
    websocket_with_liveness(100, Liveness::Ticks { every, silence_max })
}

/// Returns a time relative to the zero of [`websocket_with_periodic_pings`].
fn time_at_second(second: u64) -> Now {
    Now((second + 10) * 1000)
}

#[test]
fn dead_peer_is_pinged_on_each_tick_and_closed_at_first_tick_after_idle_timeout() {
    let mut ws = websocket_with_periodic_pings();
    let mut out = Vec::new();
    assert_eq!(ws.next_liveness_check(Now(0)), Deadline(time_at_second(20).0));
    ws.on_activity(time_at_second(0));
    for tick in [20, 50, 80, 110, 140, 170] {
        let before = time_at_second(tick - 1);
        let next = Deadline(time_at_second(tick + 30).0);
        assert_eq!(
            ws.on_deadline(before, Now(0), true, &mut out),
            LivenessResult::Until(Deadline(time_at_second(tick).0))
        );
        // A late timer does not shift the ticks.
        let late = Now(time_at_second(tick).0 + 7);
        assert_eq!(ws.on_deadline(late, Now(0), true, &mut out), LivenessResult::Ping(next));
    }
    assert_eq!(
        ws.on_deadline(time_at_second(199), Now(0), true, &mut out),
        LivenessResult::Until(Deadline(time_at_second(200).0))
    );
    assert_eq!(ws.on_deadline(time_at_second(200), Now(0), true, &mut out), LivenessResult::TooLong);
    assert_eq!(out, b"\x89\x00".repeat(6));
}

#[test]
fn peer_idle_for_exactly_the_timeout_survives_a_tick() {
    for (active_at, passes) in [(20_000, true), (19_999, false)] {
        let mut ws = websocket_with_periodic_pings();
        let mut out = Vec::new();
        ws.on_activity(Now(active_at));
        let status = ws.on_deadline(Now(200_000), Now(0), true, &mut out);
        assert_eq!(status == LivenessResult::TooLong, !passes, "{status:?}");
    }
}

#[test]
fn stalled_core_skips_missed_ticks() {
    let mut ws = websocket_with_periodic_pings();
    let mut out = Vec::new();
    let now = Now(1_000_000);
    assert_eq!(ws.on_deadline(now, now, true, &mut out), LivenessResult::Ping(Deadline(1_020_000)));
    assert_eq!(out, b"\x89\x00");
}

#[test]
fn peers_that_were_active_together_are_pinged_at_different_times() {
    for (new, has_ticks) in [(test_websocket as fn() -> WebSocket, false), (websocket_with_periodic_pings, true)] {
        let mut first = Vec::new();
        let mut after_speaking = Vec::new();
        for slot in 0..150 {
            let mut ws = new();
            let mut out = Vec::new();
            ws.set_ping_jitter(Jitter::for_slot(slot));

            let due = ws.next_liveness_check(Now(0)).0;
            assert!((15_000..=30_000).contains(&due));
            assert_eq!(ws.on_deadline(Now(due), Now(0), true, &mut out), LivenessResult::Ping(Deadline(due + 30_000)));
            ws.on_activity(Now(due + 5));
            assert_eq!(ws.next_liveness_check(Now(0)).0, due + if has_ticks { 30_000 } else { 30_005 });

            ws.on_activity(Now(40_000));
            first.push(due / 1000);
            after_speaking.push(ws.next_liveness_check(Now(0)).0 / 1000);
        }

        for seconds in [first, after_speaking] {
            let busiest = seconds.iter().map(|second| seconds.iter().filter(|other| *other == second).count());
            assert!(busiest.max().unwrap() <= 15, "an even spread has 10 pings in each second");
        }
    }
}

#[test]
fn paused_connection_does_not_count_as_idle() {
    let mut ws = test_websocket();
    let mut out = Vec::new();
    assert_eq!(ws.on_deadline(Now(95_000), Now(0), false, &mut out), LivenessResult::Until(Deadline(125_000)));
}
