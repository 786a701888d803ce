//! Checks which events an attr-match filter passes, on every delivery path (protocol §8).

use crate::support::*;
use serde_json::{Value, json};

/// Returns events of one session in ascending order, with the ids `0`, `1` and so on.
fn sample_events() -> Vec<String> {
    let builders = [
        event("s1", 1).kind("tool.completed"),
        event("s1", 2)
            .kind("tool.failed")
            .severity("warning")
            .agent("codex")
            .string_field("run", "r1")
            .string_field("step", "t1"),
        event("s1", 3).kind("run.step").string_field("subject", "Bash").string_field("cause", "c1").source("urn:other"),
        event("s1", 4).kind("run.step.started").capture("none").severity("critical"),
        event("s1", 5)
            .kind("x.acme.foo.bar")
            .string_field("region", "eu-1")
            .json_field("n", "5")
            .json_field("flag", "true"),
        event("s1", 6)
            .kind("x.acme-2.foo.bar")
            .string_field("region", "5")
            .string_field("n", "5")
            .string_field("flag", "true")
            .severity("debug"),
        event("s1", 1).epoch(1).kind("attention.requested").severity("notice").capture("full").json_field("n", "-5"),
        event_without_seq("attention.routed", "s1")
            .severity("error")
            .capture("redacted")
            .json_field("n", "9007199254740993"),
    ];
    builders.into_iter().enumerate().map(|(index, builder)| builder.id(&index.to_string()).build()).collect()
}

/// Returns filters, each with the indexes of the sample events that it matches.
fn filter_cases() -> Vec<(Value, Vec<usize>)> {
    let all: Vec<usize> = (0..8).collect();
    vec![
        (json!({}), all.clone()),
        (json!({"type": "tool.completed"}), vec![0]),
        (json!({"type": ["tool.completed", "run.step"]}), vec![0, 2]),
        (json!({"type": "tool.*"}), vec![0, 1]),
        (json!({"type": ["tool.*", "attention.*"]}), vec![0, 1, 6, 7]),
        (json!({"type": ["tool.*", "tool.failed", "run.step.started"]}), vec![0, 1, 3]),
        (json!({"type": "run.step.*"}), vec![3]),
        (json!({"type": "run.*"}), vec![2, 3]),
        (json!({"type": "run.step"}), vec![2]),
        (json!({"type": "x.*"}), vec![4, 5]),
        (json!({"type": "x.acme.*"}), vec![4]),
        (json!({"type": "x.acme-2.*"}), vec![5]),
        (json!({"type": "x.acme.foo.*"}), vec![4]),
        (json!({"type": "x.acme.foo.bar.*"}), vec![]),
        (json!({"type": "to.*"}), vec![]),
        (json!({"type": "no.such.type"}), vec![]),
        (json!({"type": "Tool.completed"}), vec![]),
        (json!({"type": 5}), vec![]),
        (json!({"id": "3"}), vec![3]),
        (json!({"id": ["1", "7", "x"]}), vec![1, 7]),
        (json!({"id": 3}), vec![]),
        (json!({"agent": "codex"}), vec![1]),
        (json!({"agent": ["codex", "coder"]}), all.clone()),
        (json!({"agent": "Codex"}), vec![]),
        (json!({"agent": "code"}), vec![]),
        (json!({"session": "s1"}), all.clone()),
        (json!({"session": "s2"}), vec![]),
        (json!({"session": ["s2", "s1"]}), all.clone()),
        (json!({"source": "urn:other"}), vec![2]),
        (json!({"run": "r1"}), vec![1]),
        (json!({"step": "t1"}), vec![1]),
        (json!({"subject": "Bash"}), vec![2]),
        (json!({"cause": ["c1", "c2"]}), vec![2]),
        (json!({"run": ""}), vec![]),
        (json!({"epoch": 0}), vec![0, 1, 2, 3, 4, 5, 7]),
        (json!({"epoch": 1}), vec![6]),
        (json!({"epoch": [0, 1]}), all.clone()),
        (json!({"epoch": "0"}), vec![]),
        (json!({"severity": "info"}), vec![0, 2, 4]),
        (json!({"severity": ["debug", "error"]}), vec![5, 7]),
        (json!({"severity": "fatal"}), vec![]),
        (json!({"severity": {"gte": "notice"}}), vec![1, 3, 6, 7]),
        (json!({"severity": {"lte": "info"}}), vec![0, 2, 4, 5]),
        (json!({"severity": {"gte": "notice", "lte": "warning"}}), vec![1, 6]),
        (json!({"severity": {"gte": "error", "lte": "debug"}}), vec![]),
        (json!({"severity": {"gte": "debug"}}), all.clone()),
        (json!({"capture": "metadata"}), vec![0, 1, 2, 4, 5]),
        (json!({"capture": ["none", "full"]}), vec![3, 6]),
        (json!({"region": "eu-1"}), vec![4]),
        (json!({"region": "5"}), vec![5]),
        (json!({"region": 5}), vec![]),
        (json!({"n": 5}), vec![4]),
        (json!({"n": "5"}), vec![5]),
        (json!({"n": [5, "5", -5]}), vec![4, 5, 6]),
        (json!({"n": 9_007_199_254_740_992_i64}), vec![]),
        (json!({"n": 9_007_199_254_740_993_i64}), vec![7]),
        (json!({"flag": true}), vec![4]),
        (json!({"flag": "true"}), vec![5]),
        (json!({"flag": false}), vec![]),
        (json!({"flag": [true, "true"]}), vec![4, 5]),
        (json!({"absent": ["", 0, false]}), vec![]),
        (json!({"type": "tool.*", "severity": {"gte": "warning"}, "agent": "codex", "session": "s1"}), vec![1]),
        (json!({"type": "tool.*", "agent": "coder", "run": "r1"}), vec![]),
        (json!({"session": "s1", "type": "run.*", "id": ["2", "4"]}), vec![2]),
    ]
}

#[test]
fn filter_passes_matching_events_on_every_delivery_path() {
    let relay = Relay::start_default();
    let sample = sample_events();
    let mut consumers: Vec<_> = filter_cases()
        .into_iter()
        .map(|(filter, matching)| {
            let text = filter.to_string();
            let stream = Sse::subscribe(&relay, &[("filter", &text)]);
            let socket = Ws::connect_consumer(&relay, &text);
            (text, matching, stream, socket)
        })
        .collect();
    // Publish twice, so that an extra delivery in the first round causes a mismatch in the second.
    relay.publish(&sample);
    for line in &sample {
        relay.post_event(line).expect_status_and_body(202, r#"{"accepted":1}"#);
    }
    for (filter, matching, stream, socket) in &mut consumers {
        for index in matching.iter().chain(matching.iter()) {
            assert_eq!(stream.next_event(), sample[*index], "{filter} on a stream");
            assert_eq!(socket.read_text(), sample[*index], "{filter} on a WebSocket");
        }
    }
    for (filter, matching, ..) in &consumers {
        for from in ["all", r#"[{"session":"s1","seq":0}]"#] {
            let mut replayed: Vec<String> = Sse::replay(&relay, &[("filter", filter), ("from", from)])
                .iter()
                .map(|message| message.data().to_owned())
                .collect();
            replayed.sort();
            let mut expected: Vec<String> = matching.iter().map(|index| sample[*index].clone()).collect();
            expected.sort();
            assert_eq!(replayed, expected, "{filter} from {from}");
        }
    }
}

#[test]
fn events_without_a_session_match_like_others() {
    let relay = Relay::start_default();
    let sent = agent_event("agent.heartbeat").agent("codex").build();
    let filters =
        ["{}", r#"{"type":"agent.*"}"#, r#"{"agent":"codex"}"#, r#"{"epoch":0}"#, r#"{"severity":{"lte":"info"}}"#];
    let mut streams = filters.map(|filter| Sse::subscribe(&relay, &[("filter", filter)]));
    let mut never = Sse::subscribe(&relay, &[("filter", r#"{"session":["s1","codex"]}"#)]);
    relay.publish(&[&sent]);
    for stream in &mut streams {
        stream.expect_events(&[&sent]);
    }
    let marker = event("s1", 1).build();
    relay.publish(&[&marker]);
    never.expect_events(&[&marker]);
}

#[test]
fn json_escapes_are_decoded_in_both_filter_and_event_before_matching() {
    let relay = Relay::start_default();
    let mut stream = Sse::subscribe(&relay, &[("filter", r#"{"s\u0065ssion":"caf\u00e9 \ud83d\ude00","ext":"a\/b"}"#)]);
    let wanted = event("café 😀", 1).json_field("ext", r#""a\u002fb""#).build();
    let escaped = event("x", 2)
        .json_field("ext", r#""a/b""#)
        .build()
        .replace(r#""session":"x""#, r#""s\u0065ssion":"caf\u00E9 \uD83D\uDE00""#);
    relay.publish(&[event("cafe 😀", 1).string_field("ext", "a/b").build(), wanted.clone(), escaped.clone()]);
    stream.expect_events(&[&wanted, &escaped]);
}

#[test]
fn invalid_filters_are_refused_on_sse_and_websocket() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    let long_name = format!(r#"{{"{}":1}}"#, "a".repeat(21));
    for filter in [
        r#"{"aep":"0.1"}"#,
        r#"{"time":"2026"}"#,
        r#"{"seq":5}"#,
        r#"{"traceparent":"x"}"#,
        r#"{"data":{}}"#,
        r#"{"NotAnAttr":"y"}"#,
        r#"{"under_score":1}"#,
        r#"{"da-sh":1}"#,
        r#"{"":1}"#,
        r#"{"ü":1}"#,
        &long_name,
        "[]",
        "1",
        "\"x\"",
        "true",
        r#"{"type":"*"}"#,
        r#"{"type":"tool*"}"#,
        r#"{"type":"*.x"}"#,
        r#"{"type":"tool.*.x"}"#,
        r#"{"type":"tool.**"}"#,
        r#"{"type":".*"}"#,
        r#"{"type":"tool..*"}"#,
        r#"{"type":"Tool.*"}"#,
        r#"{"type":"to ol.*"}"#,
        r#"{"type":["tool.x","*"]}"#,
        r#"{"type":"t*ol.x"}"#,
        r#"{"agent":"claude*"}"#,
        r#"{"agent":"claude.*"}"#,
        r#"{"agent":["a","*"]}"#,
        r#"{"ext":"*"}"#,
        r#"{"session":"*"}"#,
        r#"{"severity":"*"}"#,
        r#"{"id":"\u002a"}"#,
        r#"{"agent":[]}"#,
        r#"{"agent":null}"#,
        r#"{"agent":[null]}"#,
        r#"{"agent":{}}"#,
        r#"{"agent":{"gte":"a"}}"#,
        r#"{"agent":[["a"]]}"#,
        r#"{"agent":[{}]}"#,
        r#"{"epoch":{"gte":1}}"#,
        r#"{"severity":{"gt":"info"}}"#,
        r#"{"severity":{"gte":"fatal"}}"#,
        r#"{"severity":{"gte":"info","eq":"info"}}"#,
        r#"{"severity":{"gte":1}}"#,
        r#"{"severity":{"gte":["info"]}}"#,
        r#"{"severity":{"gte":null}}"#,
        r#"{"severity":{"gte":"info","gte":"error"}}"#,
        r#"{"capture":{"gte":"none"}}"#,
        r#"{"agent":"a","agent":"b"}"#,
        r#"{"agent":"a","agent":"a"}"#,
        r#"{"agent":"a","\u0061gent":"b"}"#,
        r#"{"type":{"gte":"a"}}"#,
    ] {
        http.send(request_bytes("GET", &path_with_query("/stream", &[("filter", filter)]), &[], b""));
        let response = http.read_response();
        assert_eq!(response.status, 400, "{filter}: {response:?}");
        response.expect_error(400, "invalid-filter");
        socket.send_text(format!(r#"{{"type":"subscribe","id":"f","filter":{filter}}}"#));
        let error = socket.expect_error("invalid-filter");
        assert_eq!(error["id"], "f", "{filter}");
    }
    assert_eq!(relay.healthz_counter("subscribers"), 0);
    socket.subscribe("f", r#""filter":{}"#);
}

#[test]
fn number_of_filter_values_is_limited() {
    let relay = Relay::start_default();
    let filter = |count: usize| {
        let (agents, numbers) = (0..count).partition::<Vec<usize>, _>(|n| n % 2 == 0);
        let agents: Vec<String> = agents.iter().map(|n| format!("a{n}")).collect();
        match numbers[..] {
            [] => json!({ "agent": agents }),
            _ => json!({ "agent": agents, "n": numbers }),
        }
    };
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    for count in [1, 255, 256, 1023, 1024] {
        socket.subscribe(&format!("s{count}"), &format!(r#""filter":{}"#, filter(count)));
    }
    for count in [1025, 10_000] {
        socket.send_text(json!({"type": "subscribe", "id": "more", "filter": filter(count)}).to_string());
        let error = socket.expect_error("limit-exceeded");
        assert_eq!(error["id"], "more");
    }
    let over = path_with_query("/stream", &[("filter", &filter(1025).to_string())]);
    relay.get(&over).expect_error(400, "limit-exceeded");
    let sent = event("s", 1).agent("a1022").json_field("n", "1").build();
    relay.publish(&[&sent]);
    socket.expect_messages(&[&sent]);

    let relay = Relay::start(|options| {
        options.env("AEP_MAX_SCALARS", 2);
    });
    let ask = |filter: &str| relay.get(&path_with_query("/stream", &[("filter", filter), ("live", "0")]));
    assert_eq!(ask(r#"{"agent":["a","b"]}"#).status, 200);
    assert_eq!(ask(r#"{"severity":{"gte":"info"},"agent":"a"}"#).status, 200);
    ask(r#"{"agent":["a","b"],"id":"c"}"#).expect_error(400, "limit-exceeded");
}

#[test]
fn deeply_nested_filter_is_rejected() {
    let relay = Relay::start_default();
    for deep in ["[".repeat(20_000), format!(r#"{{"agent":{}1{}}}"#, "[".repeat(5000), "]".repeat(5000))] {
        let target = format!("/stream?filter={}", deep.replace('[', "%5B").replace(']', "%5D").replace('"', "%22"));
        relay.get(&target).expect_error(400, "invalid-filter");
    }
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.send_text(format!(
        r#"{{"type":"subscribe","id":"f","filter":{}{}}}"#,
        "[".repeat(100_000),
        "]".repeat(100_000)
    ));
    assert_eq!(socket.read_json()["type"], "error");
    socket.subscribe("f", "");
}

#[test]
fn tenant_filter_delivers_only_that_tenant_in_every_combination() {
    let relay = Relay::start_default();
    let of = |tenant: &str, seq: u64| event("s", seq).string_field("tenant", tenant).build();
    let filter = r#"{"tenant":"a"}"#;
    let mut stream = Sse::subscribe(&relay, &[("filter", filter)]);
    let mut lowered = Sse::subscribe(&relay, &[("filter", filter), ("capture", "none")]);
    let mut socket = Ws::connect_consumer(&relay, filter);
    let mut two = Ws::connect_consumer(&relay, filter);
    two.subscribe("again", r#""filter":{"tenant":"a","severity":{"gte":"info"}},"capture":"metadata""#);
    let all: Vec<String> = (1..=40).map(|seq| of(if seq % 2 == 0 { "b" } else { "a" }, seq)).collect();
    relay.publish(&all[..20]);
    for line in &all[20..] {
        relay.post_event(line);
    }
    let wanted: Vec<&String> = all.iter().step_by(2).collect();
    stream.expect_events(&wanted);
    socket.expect_messages(&wanted);
    two.expect_messages(&wanted);
    for line in &wanted {
        assert_eq!(lowered.next_event(), format!(r#"{},"capture":"none"}}"#, &line[..line.len() - 1]));
    }
    let mut resumed = Vec::new();
    for (from, skipped) in [("\"all\"", 0), (r#"[{"session":"s","seq":0}]"#, 0), (r#"[{"session":"s","seq":1}]"#, 1)] {
        let mut stream = Sse::subscribe(&relay, &[("filter", filter), ("from", from.trim_matches('"'))]);
        stream.expect_events(&wanted[skipped..]);
        let mut socket = Ws::connect_with_role(&relay, "consumer", "resumer");
        socket.subscribe("r", &format!(r#""filter":{filter},"from":{from}"#));
        socket.expect_messages(&wanted[skipped..]);
        resumed.push((stream, socket));
    }
    let live = [of("b", 41), of("a", 42)];
    relay.publish(&live);
    for (stream, socket) in &mut resumed {
        stream.expect_events(&live[1..]);
        socket.expect_messages(&live[1..]);
    }
}

#[test]
fn only_matching_subscriptions_receive_an_event() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    for n in 0..1500 {
        let member = match n % 5 {
            0 => format!(r#"{{"session":"s{n}"}}"#),
            1 => format!(r#"{{"agent":"s{n}"}}"#),
            2 => format!(r#"{{"type":"tool.s{n}"}}"#),
            3 => format!(r#"{{"type":"tool.s{n}.*"}}"#),
            _ => format!(r#"{{"region":"s{n}"}}"#),
        };
        socket.send_text(format!(r#"{{"type":"subscribe","id":"{n}","filter":{member}}}"#));
    }
    for n in 0..1500 {
        assert_eq!(socket.read_json(), json!({"type": "subscribed", "id": n.to_string()}));
    }
    assert_eq!(relay.healthz_counter("subscribers"), 1500);
    let sent = [
        event("s1000", 1).build(),
        event("s1001", 1).build(), // `s1001` is subscribed to as an agent, not as a session
        event("x", 1).agent("s1001").build(),
        event("x", 2).kind("tool.s1002").build(),
        event("x", 3).kind("tool.s1003").build(), // not strictly below the prefix
        event("x", 4).kind("tool.s1003.deep.er").build(),
        event("x", 5).string_field("region", "s1004").build(),
    ];
    for line in &sent {
        relay.publish(&[line]);
    }
    let mut seen: Vec<String> = (0..5).map(|_| socket.read_text()).collect();
    seen.sort();
    let mut expected: Vec<String> = [0, 2, 3, 5, 6].map(|index: usize| sent[index].clone()).to_vec();
    expected.sort();
    assert_eq!(seen, expected);
    socket.sync_with_ping();
}
