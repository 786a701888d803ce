//! Subscriptions: matching, rejections and replay from a cursor (protocol §3, §4).

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, new_event, new_task_event, run_on_one_and_four_cores,
    to_ndjson, with_json_member,
};

/// Requests a subscription that must be rejected, and returns the error.
#[track_caller]
fn expect_subscription_rejected(server: &Server, stream: &mut Stream, filter: Value) -> Value {
    server.post_expecting_accepted("s", &[new_event("subscription.requested", filter.clone())]);
    let rejected = stream.expect_event("subscription.rejected");
    let payload = &rejected["payload"];
    assert_eq!((&payload["subscription_id"], &payload["filter"]), (&Value::Null, &filter));
    payload["error"].clone()
}

#[test]
fn a_subscription_receives_matching_events_from_other_sessions() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut source = Stream::open_for_new_session(&server, "source");
        let mut others = ["b", "c", "d"].map(|session| (session, Stream::open_for_new_session(&server, session)));
        for (session, stream) in &mut others {
            server.subscribe(session, stream, json!({"types": ["task.*"], "target": "tool:me"}));
            server.subscribe(session, stream, json!({"types": "task.submitted"}));
        }
        let matching = with_json_member(new_task_event(), "target", "tool:me");
        let posted = [
            new_event("tool.call.started", json!({})),
            matching.clone(),
            new_event("task.started", json!({})),
            new_task_event(),
        ];
        server.post_expecting_accepted("source", &posted);
        source.expect_events(&posted);
        for (_, stream) in &mut others {
            let received = stream.expect_event("task.submitted");
            assert_eq!(
                (&received["id"], &received["delivery"]["sequence"]),
                (&matching["id"], &json!(4)),
                "a log of its own"
            );
            stream.expect_events(&posted[3..]);
        }
    });
}

#[test]
fn type_wildcards_match_whole_segments_and_all_filter_members_must_match() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.open_session("other");
    let base =
        with_json_member(with_json_member(new_event("tool.call.output", json!({})), "topic", "t"), "task_id", "7");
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
        // `last` is a barrier: once it arrives, no earlier delivery is outstanding.
        let [sent, last] =
            [with_json_member(base.clone(), "id", format!("{filter}").replace('"', "'")), new_task_event()];
        let watched = server.subscribe("s", &mut stream, json!({"types": ["task.submitted"]}));
        server.post_expecting_accepted("other", &[sent.clone(), last.clone()]);
        if matches {
            assert_eq!(stream.expect_event("tool.call.output")["id"], sent["id"], "{filter}");
        }
        while stream.expect_event("task.submitted")["id"] != last["id"] {}
        let cancel = |id: String| new_event("subscription.cancelled", json!({"subscription_id": id}));
        server.post_expecting_accepted("s", &[cancel(subscription), cancel(watched)]);
    }
}

#[test]
fn a_malformed_filter_rejects_the_subscription_but_not_the_post() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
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
        with_json_member(at_least_once_subscription(), "max_in_flight", 0),
        with_json_member(at_least_once_subscription(), "max_in_flight", "3"),
        with_json_member(at_least_once_subscription(), "distribution", "random"),
        json!({"types": "*", "distribution": "shared"}),
        json!([]),
        json!(null),
    ] {
        let error = expect_subscription_rejected(&server, &mut stream, filter.clone());
        assert_eq!((&error["code"], &error["retryable"]), (&json!("subscription_rejected"), &json!(false)), "{filter}");
    }
    server.subscribe("s", &mut stream, json!({"source": many[1..]}));
}

#[test]
fn subscriptions_above_the_per_session_limit_are_rejected() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let first = server.subscribe("s", &mut stream, json!({"topic": "t"}));
    let requests: Vec<Value> =
        (1..256).map(|n| new_event("subscription.requested", json!({"topic": format!("t{n}")}))).collect();
    server.post_expecting_accepted("s", &requests);
    requests.iter().for_each(|_| drop(stream.expect_event("subscription.created")));
    assert_eq!(server.subscribe("s", &mut stream, json!({"topic": "t"})), first, "a repeat needs no capacity");
    assert_eq!(
        expect_subscription_rejected(&server, &mut stream, json!({"topic": "u"}))["code"],
        "subscription_rejected"
    );
    server.post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": first}))]);
    server.subscribe("s", &mut stream, json!({"topic": "t"}));
}

#[test]
fn a_session_can_cancel_only_its_own_subscriptions() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = ["a", "b"].map(|session| Stream::open_for_new_session(&server, session));
        let ids = [0, 1].map(|n| server.subscribe(["a", "b"][n], &mut streams[n], json!({"types": ["task.*"]})));
        let cancel = |id: &str| new_event("subscription.cancelled", json!({"subscription_id": id}));
        server.post_expecting_accepted("a", &[cancel(&ids[0]), cancel(&ids[1]), cancel("never"), cancel(&ids[0])]);
        let sent = new_task_event();
        server.post_expecting_accepted("source", &[new_event("session.opened", json!({})), sent.clone()]);
        streams[1].expect_events(&[sent]);
        let own = new_event("tool.call.started", json!({}));
        server.post_expecting_accepted("a", std::slice::from_ref(&own));
        streams[0].expect_events(&[own]);
    });
}

#[test]
fn tenants_do_not_receive_each_others_events() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = [("a1", "a"), ("b1", "b")].map(|(session, tenant)| {
            let mut stream = Stream::open_with(&server, &[("session_id", session), ("tenant_id", tenant)], &[]);
            stream.expect_event("session.ready");
            server.subscribe(session, &mut stream, json!({"types": ["*"]}));
            stream
        });
        let opened = new_event("session.opened", json!({}));
        let sent = [new_task_event(), new_task_event(), new_task_event()];
        for (tenant, event) in [(Some("a"), &sent[0]), (Some("b"), &sent[1]), (None, &sent[2])] {
            let mut parameters = vec![("session_id", tenant.unwrap_or("nameless"))];
            parameters.extend(tenant.map(|tenant| ("tenant_id", tenant)));
            assert_eq!(
                server.post_with_parameters(&parameters, to_ndjson(&[opened.clone(), event.clone()])).status,
                202
            );
        }
        let last = [new_task_event(), new_task_event()];
        for (n, session) in ["a1", "b1"].into_iter().enumerate() {
            server.post_expecting_accepted(session, &last[n..=n]);
            let mut received_ids = Vec::new();
            while received_ids.last() != Some(&last[n]["id"]) {
                let received = serde_json::from_str::<Value>(match &streams[n].expect_message() {
                    crate::harness::StreamMessage::Event { data, .. } => data,
                    received => panic!("{received:?}"),
                });
                received_ids.push(received.unwrap()["id"].clone());
            }
            assert!(received_ids.contains(&sent[n]["id"]), "its own tenant's");
            assert!(
                !received_ids.contains(&sent[1 - n]["id"]) && !received_ids.contains(&sent[2]["id"]),
                "nobody else's"
            );
        }
    });
}

#[test]
fn a_replay_redelivers_the_events_after_its_cursor() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let replayable = |cursor: Option<&Value>| {
        let mut filter = json!({"types": ["task.*"], "delivery_mode": "replayable"});
        if let Some(cursor) = cursor {
            filter["from_cursor"] = cursor.clone();
        }
        filter
    };
    server.subscribe("s", &mut stream, replayable(None));
    let sent = [new_task_event(), new_event("tool.call.started", json!({})), new_task_event(), new_task_event()];
    server.post_expecting_accepted("s", &sent);
    let received: Vec<Value> = sent.iter().map(|event| stream.expect_event(event["type"].as_str().unwrap())).collect();
    assert_eq!(received[0]["delivery"]["mode"], "replayable");
    server.post_expecting_accepted("s", &sent.each_ref().map(ack_event));
    server.subscribe("s", &mut stream, replayable(Some(&received[0]["delivery"]["cursor"])));
    for before in &received[2..] {
        let again = stream.expect_out_of_order_event("task.submitted");
        let place = |event: &Value| (event["id"].clone(), event["delivery"]["sequence"].clone());
        assert_eq!(place(&again), place(before));
    }
    let replayed = stream.expect_event("event.replayed");
    assert_eq!(replayed["payload"]["events_replayed"], 2);
    assert_eq!(replayed["payload"]["from_cursor"], received[0]["delivery"]["cursor"]);
}

#[test]
fn a_malformed_cursor_or_one_from_another_session_is_rejected() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let foreign = Stream::open(&server, "t").expect_event("session.ready")["delivery"]["cursor"].clone();
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "replayable"}));
    for cursor in [json!("x"), json!(""), json!(3), foreign.clone()] {
        let filter = json!({"types": ["*"], "delivery_mode": "replayable", "from_cursor": cursor});
        let error = expect_subscription_rejected(&server, &mut stream, filter);
        assert_eq!(error["code"], "subscription_rejected", "{cursor}");
        assert!(error["details"].get("earliest_cursor").is_some(), "{cursor}: {error}");
    }
    let filter = json!({"types": ["*"], "from_cursor": foreign});
    assert_eq!(
        expect_subscription_rejected(&server, &mut stream, filter)["message"],
        "from_cursor needs delivery_mode at_least_once or replayable"
    );
}

/// Requests a subscription with `from_cursor`, without waiting for `subscription.created`.
fn subscribe_from_cursor(server: &Server, cursor: &Value) {
    let filter = json!({"types": ["task.*"], "delivery_mode": "replayable", "from_cursor": cursor});
    server.post_expecting_accepted("s", &[new_event("subscription.requested", filter)]);
}

#[test]
fn a_replay_uses_half_of_the_pending_limit_and_waits_for_acks() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_MAX_PENDING", 10);
    });
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["tool.*"], "delivery_mode": "replayable"}));
    let sent: [Value; 23] = std::array::from_fn(|_| new_task_event());
    server.post_expecting_accepted("s", &sent);
    let first = stream.expect_event("task.submitted");
    stream.expect_events(&sent[1..]);
    subscribe_from_cursor(&server, &first["delivery"]["cursor"]);
    stream.expect_event("subscription.created");
    let mut left = &sent[1..];
    while !left.is_empty() {
        let pending = || server.get("/aep/api/stats").json()["pending"].as_u64().unwrap();
        let (page, rest) = left.split_at(left.len().min(5));
        for event in page {
            assert_eq!(stream.expect_out_of_order_event("task.submitted")["id"], event["id"]);
        }
        assert!(pending() <= 5, "half of ten");
        server.post_expecting_accepted("s", &page.iter().map(ack_event).collect::<Vec<_>>());
        left = rest;
    }
    assert_eq!(stream.expect_event("event.replayed")["payload"]["events_replayed"], 22);
}

#[test]
fn a_cursor_survives_a_restart_but_not_the_end_of_its_session() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "replayable"}));
    let sent = [new_task_event(), new_task_event(), new_task_event()];
    server.post_expecting_accepted("s", &sent);
    let received = sent.each_ref().map(|_| stream.expect_event("task.submitted"));
    server.post_expecting_accepted("s", &sent.each_ref().map(ack_event));
    server.crash_and_restart();
    let mut stream = Stream::open_at_log_end(&server, "s");
    subscribe_from_cursor(&server, &received[0]["delivery"]["cursor"]);
    let mut again = Vec::new();
    while again.len() < 2 {
        if let crate::harness::StreamMessage::Event { data, .. } = stream.expect_message() {
            let event: Value = serde_json::from_str(&data).unwrap();
            again.extend((event["type"] == "task.submitted").then_some(event));
        }
    }
    let place = |event: &Value| (event["id"].clone(), event["delivery"]["sequence"].clone());
    assert!(again.iter().map(place).eq(received[1..].iter().map(place)), "{again:?}");

    let mut local = Stream::open_for_new_session(&server, "local");
    let ready = Stream::resume(&server, "local", "never").skip_to_event_type("session.ready");
    server.post_expecting_accepted("local", &[new_event("session.closed", json!({}))]);
    local.expect_event("session.closed");
    let mut anew = Stream::open_for_new_session(&server, "local");
    let filter = json!({"types": ["*"], "delivery_mode": "replayable", "from_cursor": ready["delivery"]["cursor"]});
    server.post_expecting_accepted("local", &[new_event("subscription.requested", filter)]);
    let rejected = anew.expect_event("subscription.rejected");
    assert!(rejected["payload"]["error"]["details"].get("earliest_cursor").is_some(), "{rejected}");
}

#[test]
fn a_repeated_request_returns_the_existing_subscription() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let request = |n| {
        with_json_member(
            new_event("subscription.requested", at_least_once_subscription()),
            "source",
            format!("worker:{n}"),
        )
    };
    server.post_expecting_accepted("s", &[1, 2, 3, 4, 5].map(request));
    let id = server.list_subscriptions()[0]["id"].clone();
    (0..5).for_each(|_| assert_eq!(stream.expect_event("subscription.created")["payload"]["subscription_id"], id));
    server.crash_and_restart();
    let mut stream = Stream::open_for_existing_session(&server, "s");
    assert_eq!(
        id,
        server.subscribe("s", &mut stream, with_json_member(at_least_once_subscription(), "types", "task.*"))
    );
    server.post_from_publisher_session(&[new_task_event()]);
    assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("pending")), (1, 1));
}

#[test]
fn at_least_once_replays_retained_events_and_reports_a_gap() {
    let server = Server::start(|options| _ = options.env("AEP_BUFFER", 6));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let sent = [(); 10].map(|()| new_task_event());
    server.post_from_publisher_session(&sent);
    let cursors = sent.each_ref().map(|_| stream.expect_event("task.submitted")["delivery"]["cursor"].clone());
    let mut replay = |after: usize, expected: &[Value]| {
        server.post_expecting_accepted("s", &sent.each_ref().map(ack_event));
        server.subscribe(
            "s",
            &mut stream,
            with_json_member(at_least_once_subscription(), "from_cursor", cursors[after].clone()),
        );
        for task in expected {
            let again = stream.expect_out_of_order_event("task.submitted");
            assert_eq!((&again["id"], &again["delivery"]["mode"]), (&task["id"], &json!("at_least_once")));
        }
        stream.expect_event("event.replayed")["payload"].clone()
    };
    assert_eq!(replay(7, &sent[8..]).get("gap"), None);
    let replayed = replay(0, &sent[7..]);
    assert_eq!((&replayed["gap"], &replayed["earliest_cursor"]), (&json!(true), &cursors[6]));
    assert_eq!(server.fetch_stats_counter("pending"), 3);
}

#[test]
fn a_batch_reaches_many_sessions_with_each_ones_own_sequences_and_cursors() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        let topics = ["a", "b", "c"];
        let subscribe = |n: usize| {
            let name = n.to_string();
            let mut stream = Stream::open(&server, &n.to_string());
            let cursor = stream.expect_event("session.ready")["delivery"]["cursor"].as_str().unwrap().replace(".1", "");
            let ids = [n, n + 1].map(|n| server.subscribe(&name, &mut stream, json!({"topic": topics[n % 3]})));
            (stream, cursor, ids)
        };
        let sessions: Vec<_> = (0..24).map(subscribe).collect();
        let numbered =
            |n: usize| with_json_member(new_event("task.submitted", json!("x".repeat(300))), "topic", topics[n % 3]);
        let mut sent: Vec<Value> = (0..100).map(numbered).collect();
        sent[5]["delivery"] = json!({"sequence": 0, "note": 1});
        sent[80]["expires_at"] = json!("2999-01-01T00:00:00Z");
        server.post_from_publisher_session(&sent);
        Stream::open_for_new_session(&server, "publisher").expect_events(&sent);
        let listed = server.list_subscriptions();
        for (n, (mut stream, cursor, ids)) in sessions.into_iter().enumerate() {
            let mut last = [0; 2];
            for (sequence, mut event) in
                (4..).zip(sent.iter().filter(|one| one["topic"] != topics[(n + 2) % 3]).cloned())
            {
                event["delivery"]["mode"] = json!("best_effort");
                event["delivery"]["sequence"] = json!(sequence);
                event["delivery"]["cursor"] = json!(format!("{cursor}.{sequence}"));
                assert_eq!(stream.expect_event("task.submitted"), event);
                last[usize::from(event["topic"] != topics[n % 3])] = sequence;
            }
            assert_eq!(ids.map(|id| listed.iter().find(|one| one["id"] == id).unwrap()["last_sequence"].clone()), last);
        }
        Stream::resume(&server, "0", sent[0]["id"].as_str().unwrap()).expect_events(&sent[1..2]);
    });
}

/// Returns a request for tasks with a further member, at a dotted `path` from the envelope.
fn request_with_member(path: &str, value: Value) -> Value {
    let mut request = new_event("subscription.requested", json!({"source": "agent:tester", "types": "task.*"}));
    *path.split('.').fold(&mut request, |object, name| &mut object[name]) = value;
    request
}

#[test]
fn misspelled_or_misplaced_member_is_ignored_and_named_in_the_reply() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    for (path, value, meant) in [
        ("payload.deliveryMode", json!("best_effort"), "delivery_mode"),
        ("payload.session", json!("x"), "session_id"),
        ("payload.topics", json!(["x"]), "topic"),
        ("payload.filter.target", json!("x"), "target"),
        ("payload.cursor", json!("x"), "from_cursor"),
        ("payload.options.maxInFlight", json!(1), "max_in_flight"),
        ("payload.retry.ack_timeout_ms", json!(100), "ack_timeout_ms"),
        ("prefetch", json!(1), "prefetch"),
    ] {
        server.post_and_read_result_json("s", request_with_member(path, value).to_string());
        let warnings = json!([format!("the subscription ignores {path}; use payload.{meant}")]);
        assert_eq!(stream.expect_event("subscription.created")["payload"]["warnings"], warnings);
    }

    assert_eq!(server.list_subscriptions().len(), 1);
    server.post_from_publisher_session(&[new_task_event()]);
    assert_eq!(stream.expect_event("task.submitted")["delivery"]["mode"], "best_effort");

    server.post_expecting_accepted("s", &[new_event("subscription.requested", json!({"type": "task.*"}))]);
    let warnings = json!(["the subscription ignores payload.type; use payload.types"]);
    assert_eq!(stream.expect_event("subscription.rejected")["payload"]["warnings"], warnings);
}

#[test]
fn request_that_looks_tracked_is_rejected_unless_it_names_its_mode() {
    let server = Server::start_default();
    for (path, value) in [
        ("payload.queue", json!("tasks")),
        ("payload.ack_timeout_ms", json!(100)),
        ("payload.mode", json!("at_least_once")),
        ("payload.deliveryMode", json!("replayable")),
        ("payload.deliveryMode", json!("reliable")),
        ("payload.delivery", json!("at-least-once")),
        ("payload.delivery.mode", json!("at_least_once")),
        ("delivery.mode", json!("at_least_once")),
        ("delivery_mode", json!("at_least_once")),
    ] {
        let session = format!("{path}={value}");
        let mut stream = Stream::open_for_new_session(&server, &session);
        let mut request = request_with_member(path, value);

        server.post_and_read_result_json(&session, request.to_string());
        let error = &stream.expect_event("subscription.rejected")["payload"]["error"];
        assert_eq!(error["code"], "subscription_rejected");
        assert!(error["message"].as_str().unwrap().contains(&format!("has {path} but no payload.delivery_mode")));

        request["payload"]["delivery_mode"] = "best_effort".into();
        server.post_and_read_result_json(&session, request.to_string());
        stream.expect_event("subscription.created");
    }
}

#[test]
fn member_that_is_no_mistake_gets_no_warning() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    for (path, value) in [
        ("payload.delivery_mode", "at_least_once"),
        ("payload.mode", "dark"),
        ("payload.type", "beside types"),
        ("payload.topic", "replayable"),
        ("delivery.mode", "best_effort"),
        ("session_id", "s"),
    ] {
        server.post_expecting_accepted("s", &[request_with_member(path, value.into())]);
        assert_eq!(stream.expect_event("subscription.created")["payload"].get("warnings"), None, "{path}");
    }
}
