//! The cost of a subscription does not depend on the number of cores, and admitted consumers can always come back.

use super::client::ReplayResult;
use super::*;

fn sessions_filter(first: usize, count: usize) -> String {
    json!({"session": (first..first + count).map(|number| format!("s{number:04}")).collect::<Vec<_>>()}).to_string()
}

fn subscription_bytes(relay: &Relay) -> u64 {
    relay.metric_sum("remembered_bytes", "")
}

#[test]
fn a_stream_of_named_sessions_uses_the_same_memory_on_any_core_count_also_after_a_resume() {
    let costs = ["2", "64"].map(|cores| {
        let relay = start_relay(&[("AEP_CORES", cores)]);
        let filter = sessions_filter(0, 10);
        let stream = CursorStream::open_at_now(&relay, &filter);
        let cursor = stream.cursor.clone();
        let new = subscription_bytes(&relay);
        drop(stream);
        wait_until("the stream is gone", || subscription_bytes(&relay) == 0);
        let missed = events_for_sessions(&["s0000", "s0004", "s0009"], 0..2);
        relay.publish(&[missed.clone(), events_for_sessions(&["other"], 0..1)].concat());
        let mut stream = CursorStream::resume(&relay, &filter, &cursor);
        assert_eq!(stream.read_replay(), expected_replay(&[], &missed));
        assert_eq!(subscription_bytes(&relay), new, "the replay's memory is released on {cores} cores");
        new
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn the_cursor_of_a_filtered_stream_also_covers_the_sessions_of_other_cores() {
    let relay = start_relay(&[("AEP_CORES", "8")]);
    let names: Vec<String> = (0..40).map(|number| format!("other-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    // The first stream of a core asks every owner, so it takes several rounds to test the later ones.
    let mut open = Vec::new();
    for round in 0..24 {
        relay.publish(&events_for_sessions(&names, 2 * round..2 * round + 1));
        let stream = CursorStream::open_at_now(&relay, &sessions_filter(0, 1));
        let missed = events_for_sessions(&names, 2 * round + 1..2 * round + 2);
        relay.publish(&missed);
        assert_eq!(CursorStream::resume(&relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &missed));
        open.push(stream);
    }
}

const SMALL_BUDGET: [(&str, &str); 2] = [("AEP_MAX_BODY", "128KiB"), ("AEP_SUBSCRIPTION_BYTES", "256KiB")];

#[test]
fn streams_that_filled_the_memory_budget_all_resume_after_a_restart_with_more_cores() {
    let snapshot = SnapshotFile::new("full-budget");
    let mut relay = snapshot.start_relay(&SMALL_BUDGET);
    let mut streams = Vec::new();
    loop {
        let mut http = Http::connect(&relay);
        let filter = sessions_filter(streams.len(), 1);
        http.send(request_bytes(
            "GET",
            &path_with_query("/stream", &[("cursor", "now"), ("filter", &filter)]),
            &[],
            b"",
        ));
        if http.read_response_head().header("content-length").is_some() {
            break;
        }
        assert_eq!(http.read_chunk().unwrap(), b": open\n\n");
        let mut stream = CursorStream { http, cursor: String::new() };
        assert_eq!(stream.read_replay(), ReplayResult::default());
        streams.push(stream);
    }
    let cursors: Vec<String> = streams.into_iter().map(|stream| stream.cursor).collect();
    assert!(cursors.len() > 100, "{}", cursors.len());
    let missed: Vec<String> = (0..cursors.len()).map(|number| event(&format!("s{number:04}"), 0).build()).collect();
    relay.publish(&missed);
    assert!(relay.terminate().success());

    let relay = snapshot.start_relay(&[SMALL_BUDGET[0], SMALL_BUDGET[1], ("AEP_CORES", "64")]);
    let resume = |(number, cursor): (usize, &String)| {
        let mut http = Http::connect(&relay);
        let filter = sessions_filter(number, 1);
        http.send(request_bytes(
            "GET",
            &path_with_query("/stream", &[("cursor", cursor), ("filter", &filter)]),
            &[],
            b"",
        ));
        http
    };
    let requests: Vec<Http> = cursors.iter().enumerate().map(resume).collect();
    let mut streams: Vec<CursorStream> = requests.into_iter().map(CursorStream::from_pending_response).collect();
    for (stream, event) in streams.iter_mut().zip(missed) {
        assert_eq!(stream.read_replay(), expected_replay(&[], &[event]));
    }
}

#[test]
fn a_websocket_with_many_replays_waits_instead_of_being_refused_and_stalls_no_other_client() {
    const SUBSCRIPTIONS: usize = 80;
    let relay = start_relay(&SMALL_BUDGET);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    // The first replay does not fit in the socket, so the others queue behind it.
    let padding = json!({"text": "x".repeat(100_000)}).to_string();
    let large: Vec<String> = (0..80).map(|seq| event("s0000", seq).data(&padding).build()).collect();
    large.iter().for_each(|event| relay.publish(&[event]));
    let small: Vec<String> = (1..SUBSCRIPTIONS).map(|number| event(&format!("s{number:04}"), 0).build()).collect();
    relay.publish(&small);

    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "", "{}");
    for number in 0..SUBSCRIPTIONS {
        let filter = sessions_filter(number, 1);
        ws.send_text(format!(r#"{{"type":"subscribe","id":{number},"filter":{filter},"cursor":"{cursor}"}}"#));
    }
    wait_until("several replays wait", || relay.healthz_counter("subscribers") >= 10);
    let mut other = CursorStream::resume(&relay, &sessions_filter(1, 1), &cursor);
    assert_eq!(other.read_replay(), expected_replay(&[], &small[..1]));
    assert!(
        relay.healthz_counter("subscribers") < SUBSCRIPTIONS as u64 / 2,
        "the WebSocket is not read while it waits"
    );

    let mut live = 0;
    let mut received = Vec::new();
    while live < SUBSCRIPTIONS {
        let text = ws.read_text();
        let frame: Value = text.parse().unwrap();
        match frame["type"].as_str().unwrap() {
            "cursor" => live += usize::from(frame["live"] == true),
            "subscribed" => {}
            _ => received.push(text),
        }
    }
    received.sort();
    assert!(received == expected_replay(&[], &[large, small].concat()).events);
}

#[test]
fn repeating_a_large_filter_does_not_let_resumes_exceed_the_budget() {
    let relay = start_relay(&[("AEP_CORES", "1"), SMALL_BUDGET[0], ("AEP_SUBSCRIPTION_BYTES", "1MiB")]);
    let mut ws = Ws::connect_with_role(&relay, "consumer", "greedy");
    let filter = sessions_filter(0, 200);
    // A position in a session that never has an event is kept for as long as its subscription.
    let is_refused = (0..400).any(|number| {
        let from = json!([{"session": format!("{number}{}", "x".repeat(7000)), "seq": 1}]);
        ws.send_text(format!(r#"{{"type":"subscribe","id":{number},"filter":{filter},"from":{from}}}"#));
        ws.read_json()["type"] == "error"
    });
    let bytes = subscription_bytes(&relay);
    assert!(is_refused && (1 << 19..3 << 19).contains(&bytes), "{bytes} bytes, refused: {is_refused}");
}
