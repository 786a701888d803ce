//! Subscriptions: what matches, what is refused, and replay from a cursor (contract §3, §4).

use serde_json::{Value, json};

use crate::client::{Server, Stream, ack, event, lines, on_cores, task, tracked, with};

/// Posts a request that the relay has to refuse, and answers the error.
#[track_caller]
fn rejection(server: &Server, stream: &mut Stream, filter: Value) -> Value {
    server.accept("s", &[event("subscription.requested", filter.clone())]);
    let rejected = stream.event("subscription.rejected");
    let payload = &rejected["payload"];
    assert_eq!((&payload["subscription_id"], &payload["filter"]), (&Value::Null, &filter));
    payload["error"].clone()
}

#[test]
fn a_subscription_brings_what_matches_from_other_sessions() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut source = Stream::first(&server, "source");
        let mut others = ["b", "c", "d"].map(|session| (session, Stream::first(&server, session)));
        for (session, stream) in &mut others {
            server.subscribe(session, stream, json!({"types": ["task.*"], "target": "tool:me"}));
            server.subscribe(session, stream, json!({"types": "task.submitted"}));
        }
        let matching = with(task(), "target", "tool:me");
        let posted =
            [event("tool.call.started", json!({})), matching.clone(), event("task.started", json!({})), task()];
        server.accept("source", &posted);
        source.expect(&posted);
        for (_, stream) in &mut others {
            let told = stream.event("task.submitted");
            assert_eq!((&told["id"], &told["delivery"]["sequence"]), (&matching["id"], &json!(4)), "a log of its own");
            stream.expect(&posted[3..]);
        }
    });
}

#[test]
fn patterns_work_on_segments_and_all_members_must_match() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.open("other");
    let base = with(with(event("tool.call.output", json!({})), "topic", "t"), "task_id", "7");
    let rows = [
        (json!({"types": ["tool.call.output"]}), true),
        (json!({"types": ["tool.*.output"]}), true),
        (json!({"types": ["tool.*"]}), true),
        (json!({"types": ["*"]}), true),
        (json!({"types": ["task.*", "tool.call.*"]}), true),
        (json!({"topic": "t", "task_id": ["6", "7"]}), true),
        (json!({"topic": "t", "unheard_of": 1}), true),
        (json!({"types": ["tool.call"]}), false),
        (json!({"types": ["*.output"]}), false),
        (json!({"types": ["tool.call.output.*"]}), false),
        (json!({"topic": "t", "task_id": "6"}), false),
        (json!({"topic": "t", "target": "x"}), false),
        (json!({"source": "agent:tester", "conversation_id": "c"}), false),
    ];
    for (filter, matches) in rows {
        let subscription = server.subscribe("s", &mut stream, filter.clone());
        // What is said last shows that nothing else was.
        let [sent, last] = [with(base.clone(), "id", format!("{filter}").replace('"', "'")), task()];
        let watched = server.subscribe("s", &mut stream, json!({"types": ["task.submitted"]}));
        server.accept("other", &[sent.clone(), last.clone()]);
        if matches {
            assert_eq!(stream.event("tool.call.output")["id"], sent["id"], "{filter}");
        }
        while stream.event("task.submitted")["id"] != last["id"] {}
        let cancel = |id: String| event("subscription.cancelled", json!({"subscription_id": id}));
        server.accept("s", &[cancel(subscription), cancel(watched)]);
    }
}

#[test]
fn malformed_filters_are_rejected_and_the_post_is_not() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let many: Vec<String> = (0..257).map(|n| n.to_string()).collect();
    for filter in [
        json!({}),
        json!({"session_id": "s"}),
        json!({"types": ["task.**"]}),
        json!({"types": ["ta*"]}),
        json!({"types": ["task..x"]}),
        json!({"types": []}),
        json!({"types": 1}),
        json!({"types": [1]}),
        json!({"source": many}),
        json!({"types": ["*"], "delivery_mode": "twice"}),
        with(tracked(), "max_in_flight", 0),
        with(tracked(), "max_in_flight", "3"),
        with(tracked(), "distribution", "random"),
        json!({"types": "*", "distribution": "shared"}),
        json!([]),
        json!(null),
    ] {
        let error = rejection(&server, &mut stream, filter.clone());
        assert_eq!((&error["code"], &error["retryable"]), (&json!("subscription_rejected"), &json!(false)), "{filter}");
    }
    server.subscribe("s", &mut stream, json!({"source": many[1..]}));
}

#[test]
fn a_session_has_only_so_many_subscriptions() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let first = server.subscribe("s", &mut stream, json!({"topic": "t"}));
    let requests: Vec<Value> =
        (1..256).map(|n| event("subscription.requested", json!({"topic": format!("t{n}")}))).collect();
    server.accept("s", &requests);
    requests.iter().for_each(|_| drop(stream.event("subscription.created")));
    assert_eq!(server.subscribe("s", &mut stream, json!({"topic": "t"})), first, "a repeat needs no capacity");
    assert_eq!(rejection(&server, &mut stream, json!({"topic": "u"}))["code"], "subscription_rejected");
    server.accept("s", &[event("subscription.cancelled", json!({"subscription_id": first}))]);
    server.subscribe("s", &mut stream, json!({"topic": "t"}));
}

#[test]
fn a_cancelled_subscription_brings_nothing_and_a_foreign_one_stays() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = ["a", "b"].map(|session| Stream::first(&server, session));
        let ids = [0, 1].map(|n| server.subscribe(["a", "b"][n], &mut streams[n], json!({"types": ["task.*"]})));
        let cancel = |id: &str| event("subscription.cancelled", json!({"subscription_id": id}));
        server.accept("a", &[cancel(&ids[0]), cancel(&ids[1]), cancel("never"), cancel(&ids[0])]);
        let sent = task();
        server.accept("source", &[event("session.opened", json!({})), sent.clone()]);
        streams[1].expect(&[sent]);
        let own = event("tool.call.started", json!({}));
        server.accept("a", std::slice::from_ref(&own));
        streams[0].expect(&[own]);
    });
}

#[test]
fn tenants_do_not_hear_each_other() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = [("a1", "a"), ("b1", "b")].map(|(session, tenant)| {
            let mut stream = Stream::with(&server, &[("session_id", session), ("tenant_id", tenant)], &[]);
            stream.event("session.ready");
            server.subscribe(session, &mut stream, json!({"types": ["*"]}));
            stream
        });
        let opened = event("session.opened", json!({}));
        let sent = [task(), task(), task()];
        for (tenant, event) in [(Some("a"), &sent[0]), (Some("b"), &sent[1]), (None, &sent[2])] {
            let mut parameters = vec![("session_id", tenant.unwrap_or("nameless"))];
            parameters.extend(tenant.map(|tenant| ("tenant_id", tenant)));
            assert_eq!(server.post_with(&parameters, lines(&[opened.clone(), event.clone()])).status, 202);
        }
        let last = [task(), task()];
        for (n, session) in ["a1", "b1"].into_iter().enumerate() {
            server.accept(session, &last[n..=n]);
            let mut heard = Vec::new();
            while heard.last() != Some(&last[n]["id"]) {
                let told = serde_json::from_str::<Value>(match &streams[n].told() {
                    crate::client::Told::Event { data, .. } => data,
                    told => panic!("{told:?}"),
                });
                heard.push(told.unwrap()["id"].clone());
            }
            assert!(heard.contains(&sent[n]["id"]), "its own tenant's");
            assert!(!heard.contains(&sent[1 - n]["id"]) && !heard.contains(&sent[2]["id"]), "nobody else's");
        }
    });
}

#[test]
fn a_replay_from_a_cursor_brings_what_lies_behind_it_again() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let replayable = |cursor: Option<&Value>| {
        let mut filter = json!({"types": ["task.*"], "delivery_mode": "replayable"});
        if let Some(cursor) = cursor {
            filter["from_cursor"] = cursor.clone();
        }
        filter
    };
    server.subscribe("s", &mut stream, replayable(None));
    let sent = [task(), event("tool.call.started", json!({})), task(), task()];
    server.accept("s", &sent);
    let told: Vec<Value> = sent.iter().map(|event| stream.event(event["type"].as_str().unwrap())).collect();
    assert_eq!(told[0]["delivery"]["mode"], "replayable");
    server.accept("s", &sent.each_ref().map(ack));
    server.subscribe("s", &mut stream, replayable(Some(&told[0]["delivery"]["cursor"])));
    for before in &told[2..] {
        let again = stream.copy("task.submitted");
        let place = |event: &Value| (event["id"].clone(), event["delivery"]["sequence"].clone());
        assert_eq!(place(&again), place(before));
    }
    let replayed = stream.event("event.replayed");
    assert_eq!(replayed["payload"]["events_replayed"], 2);
    assert_eq!(replayed["payload"]["from_cursor"], told[0]["delivery"]["cursor"]);
}

#[test]
fn a_cursor_that_names_nothing_here_is_rejected() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let foreign = Stream::open(&server, "t").event("session.ready")["delivery"]["cursor"].clone();
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "replayable"}));
    for cursor in [json!("x"), json!(""), json!(3), foreign.clone()] {
        let filter = json!({"types": ["*"], "delivery_mode": "replayable", "from_cursor": cursor});
        let error = rejection(&server, &mut stream, filter);
        assert_eq!(error["code"], "subscription_rejected", "{cursor}");
        assert!(error["details"].get("earliest_cursor").is_some(), "{cursor}: {error}");
    }
    let filter = json!({"types": ["*"], "from_cursor": foreign});
    assert_eq!(
        rejection(&server, &mut stream, filter)["message"],
        "from_cursor needs delivery_mode at_least_once or replayable"
    );
}

/// Subscribes from a cursor on, and does not wait for an answer.
fn from_cursor(server: &Server, cursor: &Value) {
    let filter = json!({"types": ["task.*"], "delivery_mode": "replayable", "from_cursor": cursor});
    server.accept("s", &[event("subscription.requested", filter)]);
}

#[test]
fn a_replay_takes_half_of_what_may_be_pending_and_waits_for_acks() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_MAX_PENDING", 10);
    });
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["tool.*"], "delivery_mode": "replayable"}));
    let sent: [Value; 23] = std::array::from_fn(|_| task());
    server.accept("s", &sent);
    let first = stream.event("task.submitted");
    stream.expect(&sent[1..]);
    from_cursor(&server, &first["delivery"]["cursor"]);
    stream.event("subscription.created");
    let mut left = &sent[1..];
    while !left.is_empty() {
        let pending = || server.get("/aep/api/stats").json()["pending"].as_u64().unwrap();
        let (page, rest) = left.split_at(left.len().min(5));
        for event in page {
            assert_eq!(stream.copy("task.submitted")["id"], event["id"]);
        }
        assert!(pending() <= 5, "half of ten");
        server.accept("s", &page.iter().map(ack).collect::<Vec<_>>());
        left = rest;
    }
    assert_eq!(stream.event("event.replayed")["payload"]["events_replayed"], 22);
}

#[test]
fn a_cursor_outlives_the_process_and_not_the_session() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "replayable"}));
    let sent = [task(), task(), task()];
    server.accept("s", &sent);
    let told = sent.each_ref().map(|_| stream.event("task.submitted"));
    server.accept("s", &sent.each_ref().map(ack));
    server.crash();
    let mut stream = Stream::join_or_first(&server, "s");
    from_cursor(&server, &told[0]["delivery"]["cursor"]);
    let mut again = Vec::new();
    while again.len() < 2 {
        if let crate::client::Told::Event { data, .. } = stream.told() {
            let event: Value = serde_json::from_str(&data).unwrap();
            again.extend((event["type"] == "task.submitted").then_some(event));
        }
    }
    let place = |event: &Value| (event["id"].clone(), event["delivery"]["sequence"].clone());
    assert!(again.iter().map(place).eq(told[1..].iter().map(place)), "{again:?}");

    let mut local = Stream::first(&server, "local");
    let ready = Stream::resume(&server, "local", "never").skip_to("session.ready");
    server.accept("local", &[event("session.closed", json!({}))]);
    local.event("session.closed");
    let mut anew = Stream::first(&server, "local");
    let filter = json!({"types": ["*"], "delivery_mode": "replayable", "from_cursor": ready["delivery"]["cursor"]});
    server.accept("local", &[event("subscription.requested", filter)]);
    let rejected = anew.event("subscription.rejected");
    assert!(rejected["payload"]["error"]["details"].get("earliest_cursor").is_some(), "{rejected}");
}

#[test]
fn a_repeated_request_returns_the_existing_subscription() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let request = |n| with(event("subscription.requested", tracked()), "source", format!("worker:{n}"));
    server.accept("s", &[1, 2, 3, 4, 5].map(request));
    let id = server.subscriptions()[0]["id"].clone();
    (0..5).for_each(|_| assert_eq!(stream.event("subscription.created")["payload"]["subscription_id"], id));
    server.crash();
    let mut stream = Stream::join(&server, "s");
    assert_eq!(id, server.subscribe("s", &mut stream, with(tracked(), "types", "task.*")));
    server.submit(&[task()]);
    assert_eq!((server.subscriptions().len(), server.stat("pending")), (1, 1));
}

#[test]
fn at_least_once_replays_retained_events_and_reports_a_gap() {
    let server = Server::start(|options| _ = options.env("AEP_BUFFER", 6));
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let sent = [(); 10].map(|()| task());
    server.submit(&sent);
    let cursors = sent.each_ref().map(|_| stream.event("task.submitted")["delivery"]["cursor"].clone());
    let mut replay = |after: usize, expected: &[Value]| {
        server.accept("s", &sent.each_ref().map(ack));
        server.subscribe("s", &mut stream, with(tracked(), "from_cursor", cursors[after].clone()));
        for task in expected {
            let again = stream.copy("task.submitted");
            assert_eq!((&again["id"], &again["delivery"]["mode"]), (&task["id"], &json!("at_least_once")));
        }
        stream.event("event.replayed")["payload"].clone()
    };
    assert_eq!(replay(7, &sent[8..]).get("gap"), None);
    let replayed = replay(0, &sent[7..]);
    assert_eq!((&replayed["gap"], &replayed["earliest_cursor"]), (&json!(true), &cursors[6]));
    assert_eq!(server.stat("pending"), 3);
}

#[test]
fn a_batch_reaches_many_sessions_with_each_ones_own_sequences_and_cursors() {
    on_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        let topics = ["a", "b", "c"];
        let subscribe = |n: usize| {
            let (name, mut stream) = (n.to_string(), Stream::open(&server, &n.to_string()));
            let cursor = stream.event("session.ready")["delivery"]["cursor"].as_str().unwrap().replace(".1", "");
            let ids = [n, n + 1].map(|n| server.subscribe(&name, &mut stream, json!({"topic": topics[n % 3]})));
            (stream, cursor, ids)
        };
        let sessions: Vec<_> = (0..24).map(subscribe).collect();
        let numbered = |n: usize| with(event("task.submitted", json!("x".repeat(300))), "topic", topics[n % 3]);
        let mut sent: Vec<Value> = (0..100).map(numbered).collect();
        sent[5]["delivery"] = json!({"sequence": 0, "note": 1});
        sent[80]["expires_at"] = json!("2999-01-01T00:00:00Z");
        server.submit(&sent);
        Stream::first(&server, "publisher").expect(&sent);
        let listed = server.subscriptions();
        for (n, (mut stream, cursor, ids)) in sessions.into_iter().enumerate() {
            let mut last = [0; 2];
            for (sequence, mut event) in
                (4..).zip(sent.iter().filter(|one| one["topic"] != topics[(n + 2) % 3]).cloned())
            {
                event["delivery"]["mode"] = json!("best_effort");
                event["delivery"]["sequence"] = json!(sequence);
                event["delivery"]["cursor"] = json!(format!("{cursor}.{sequence}"));
                assert_eq!(stream.event("task.submitted"), event);
                last[usize::from(event["topic"] != topics[n % 3])] = sequence;
            }
            assert_eq!(ids.map(|id| listed.iter().find(|one| one["id"] == id).unwrap()["last_sequence"].clone()), last);
        }
        Stream::resume(&server, "0", sent[0]["id"].as_str().unwrap()).expect(&sent[1..2]);
    });
}
