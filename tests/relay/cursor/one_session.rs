//! A consumer of one session gets cursors of a fixed length, which resume exactly with any filter.

use super::*;

const CORES: [&str; 4] = ["1", "2", "16", "64"];
const CURSOR_LENGTH: usize = 24;
const FILTER: &str = r#"{"session":"mine"}"#;
const OTHERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Reads a stream up to the first message that `is_last` accepts, and checks the length of every cursor.
#[track_caller]
fn read_checking_cursor_lengths(stream: &mut CursorStream, is_last: impl Fn(&CursorMessage) -> bool) {
    loop {
        assert_eq!(stream.cursor.len(), CURSOR_LENGTH, "{}", stream.cursor);
        if is_last(&stream.next_message().unwrap()) {
            return assert_eq!(stream.cursor.len(), CURSOR_LENGTH, "{}", stream.cursor);
        }
    }
}

/// Reads a WebSocket up to the first frame that `is_last` accepts. Returns the lengths of its cursors.
fn read_websocket_cursor_lengths(ws: &mut Ws, is_last: impl Fn(&Value) -> bool) -> Vec<usize> {
    let mut lengths = Vec::new();
    loop {
        let frame = ws.read_json();
        lengths.extend(frame["cursor"].as_str().map(str::len));
        if is_last(&frame) {
            return lengths;
        }
    }
}

#[test]
fn every_cursor_of_an_sse_stream_has_the_same_length_on_any_number_of_cores() {
    for cores in CORES {
        let relay = start_relay(&[("AEP_CORES", cores), ("AEP_HEARTBEAT", "1")]);
        relay.publish(&events_for_sessions(&["mine", "a", "b"], 0..3));
        let mut export = CursorStream::open(&relay, &[("cursor", "start"), ("filter", FILTER), ("live", "0")], &[]);
        read_checking_cursor_lengths(&mut export, |message| matches!(message, CursorMessage::Notice(..)));
        let mut stream = CursorStream::open(&relay, &[("cursor", "start"), ("filter", FILTER)], &[]);
        read_checking_cursor_lengths(&mut stream, |message| *message == CursorMessage::Live);
        relay.publish(&events_for_sessions(&["mine"], 3..4));
        read_checking_cursor_lengths(&mut stream, |message| matches!(message, CursorMessage::Event(_)));
        // These events cause a heartbeat.
        relay.publish(&events_for_sessions(&OTHERS, 3..4));
        read_checking_cursor_lengths(&mut stream, |message| *message == CursorMessage::Cursor);
        relay.signal("TERM");
        read_checking_cursor_lengths(&mut stream, |message| matches!(message, CursorMessage::Notice(..)));
    }
}

#[test]
fn every_cursor_of_a_websocket_has_the_same_length_on_any_number_of_cores() {
    for cores in CORES {
        let relay = start_relay(&[("AEP_CORES", cores)]);
        // This replay is long enough to have cursors between its events.
        relay.publish(&events_for_sessions(&["mine", "a", "b"], 0..200));
        let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
        ws.subscribe("mine", &format!(r#""filter":{FILTER},"cursor":"start""#));
        let mut lengths = read_websocket_cursor_lengths(&mut ws, |frame| frame["live"] == true);
        relay.publish(&events_for_sessions(&["mine"], 200..201));
        lengths.extend(read_websocket_cursor_lengths(&mut ws, |frame| frame["type"] == "cursor"));
        relay.signal("TERM");
        lengths.extend(read_websocket_cursor_lengths(&mut ws, |frame| frame["type"] == "closing"));
        assert!(lengths.len() > 4 && lengths.iter().all(|len| *len == CURSOR_LENGTH), "{cores} cores: {lengths:?}");
    }
}

#[test]
fn an_events_cursor_resumes_exactly_with_any_filter_also_after_a_restart_with_other_cores() {
    for (store, (cores, next_cores)) in ["snapshot", "history"]
        .into_iter()
        .flat_map(|store| CORES.into_iter().zip(CORES.into_iter().rev()).map(move |pair| (store, pair)))
    {
        let snapshot = SnapshotFile::new(store);
        let directory = snapshot.0.parent().unwrap().to_str().unwrap();
        let start = |cores| match store {
            "snapshot" => snapshot.start_relay(&[("AEP_CORES", cores)]),
            _ => start_relay(&[("AEP_CORES", cores), ("AEP_HISTORY", "on"), ("AEP_DATA_DIR", directory)]),
        };
        let mut relay = start(cores);
        let mut stream = CursorStream::open_at_now(&relay, FILTER);
        relay.publish(&events_for_sessions(&OTHERS, 0..2));
        // This session's owner gets far more events than the others.
        relay.publish(&events_for_sessions(&["mine"], 0..50));
        stream.read_events(50);
        let others = events_for_sessions(&OTHERS, 2..4);
        let mine = events_for_sessions(&["mine"], 50..52);
        let all = [others, mine.clone()].concat();
        relay.publish(&all);
        let CursorStream { cursor, .. } = { stream };
        let check = |relay: &Relay| {
            for (filter, missed) in [(FILTER, &mine), ("{}", &all)] {
                let replay = CursorStream::resume(relay, filter, &cursor).read_replay();
                assert_eq!(replay, expected_replay(&[], missed), "{store}, from {cores} cores");
            }
        };
        check(&relay);
        assert!(relay.terminate().success());
        check(&start(next_cores));
    }
}

#[test]
fn streams_of_one_session_with_and_without_chunks_each_get_their_own_framing() {
    let relay = start_relay(&[("AEP_CORES", "2")]);
    let request =
        format!("GET {} HTTP/1.0\r\n\r\n", path_with_query("/stream", &[("cursor", "now"), ("filter", FILTER)]));
    let open_unchunked = || {
        let mut http = Http::connect(&relay);
        http.send(&request);
        http.read_until_inclusive(b"\"live\":true}\n\n").unwrap();
        http
    };
    // Each core gets consumers of both kinds.
    let mut streams: Vec<_> = (0..16).map(|_| (CursorStream::open_at_now(&relay, FILTER), open_unchunked())).collect();
    let sent = events_for_sessions(&["mine"], 0..3);
    relay.publish(&sent);
    for (chunked, unchunked) in &mut streams {
        assert_eq!(chunked.read_events(sent.len()), sent);
        for event in &sent {
            let message = String::from_utf8(unchunked.read_until_inclusive(b"\n\n").unwrap()).unwrap();
            assert_eq!(message.strip_prefix("id: ").unwrap()[CURSOR_LENGTH..], format!("\ndata: {event}\n\n"));
        }
    }
}

#[test]
fn a_consumer_of_one_session_does_not_shorten_the_cursors_of_other_consumers() {
    let relay = start_relay(&[("AEP_CORES", "2"), ("AEP_SESSION_AFFINITY", "off")]);
    // Each core gets consumers of both kinds.
    let mut streams: Vec<_> =
        (0..16).map(|_| [FILTER, "{}"].map(|filter| CursorStream::open_at_now(&relay, filter))).collect();
    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    for session in ["mine", "a"] {
        ws.subscribe(session, &format!(r#""filter":{{"session":"{session}"}},"cursor":"now""#));
        read_websocket_cursor_lengths(&mut ws, |frame| frame["live"] == true);
    }
    relay.publish(&events_for_sessions(&["mine"], 0..1));
    for pair in &mut streams {
        pair.iter_mut().for_each(|stream| _ = stream.read_events(1));
        assert_eq!(pair.each_ref().map(|stream| stream.cursor.len()), [CURSOR_LENGTH, CURSOR_LENGTH + 2]);
    }
    assert_eq!(read_websocket_cursor_lengths(&mut ws, |frame| frame["type"] == "cursor"), [CURSOR_LENGTH + 2]);
}
