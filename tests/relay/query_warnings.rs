//! Ignored parameters and unknown values keep their results, and the response explains them (protocol §4).

use serde_json::Value;

use crate::support::*;

fn start_with_one_event() -> Relay {
    let relay = Relay::start_default();
    relay.publish(&[event("s", 0).build()]);
    relay
}

/// Returns the warnings of a replay, and its events.
fn replay(relay: &Relay, query: &str) -> (Vec<String>, Vec<String>) {
    let mut response = ureq::Agent::config_builder()
        .proxy(None)
        .build()
        .new_agent()
        .get(format!("http://{}/stream?live=0&{query}", relay.address()))
        .call()
        .unwrap();
    let body = response.body_mut().read_to_string().unwrap();

    let lines = |prefix| body.lines().filter_map(move |line| line.strip_prefix(prefix)).map(str::to_owned);
    (lines(": warning ").collect(), lines("data: ").filter(|data| data.contains(r#""aep":"#)).collect())
}

#[test]
fn a_list_names_the_right_spelling_and_keeps_its_result() {
    let relay = start_with_one_event();

    for path in ["/history", "/questions"] {
        for (query, same_as, advice) in [
            ("type=tool.failed", "", r#"filter={"type":"VALUE"}"#),
            ("types=a&type=b", "", r#"filter={"type":"VALUE"}"#),
            ("filter%5Btype%5D=a", "", r#"filter={"type":"VALUE"}"#),
            ("filter.type=a", "", r#"filter={"type":"VALUE"}"#),
            ("event_type=a", "", r#"filter={"type":"VALUE"}"#),
            ("Agent=a", "", r#"filter={"agent":"VALUE"}"#),
            ("epoch=1", "", r#"filter={"epoch":NUMBER}"#),
            ("session_id=x", "", "write session=VALUE"),
            ("fitler=x", "", "write filter=VALUE"),
            ("cursor=start", "", "only /stream"),
            ("capture=FULL", "capture=none", "or full, in lower case"),
        ] {
            let mut page = relay.get(&format!("{path}?{query}")).json();
            let warnings = page.as_object_mut().unwrap().remove("warnings").unwrap_or(Value::Null);

            assert!(warnings[0].as_str().is_some_and(|text| text.contains(advice)), "{query}: {warnings}");
            assert_eq!(warnings[1], Value::Null);
            assert_eq!(page, relay.get(&format!("{path}?{same_as}")).json());
        }
    }
}

#[test]
fn a_stream_names_the_right_spelling_and_keeps_its_events() {
    let relay = start_with_one_event();

    for (query, same_as, advice) in [
        ("session=x", "", r#"filter={"session":"VALUE"}"#),
        ("severity=error&cursor=start", "cursor=start", r#"filter={"severity":"VALUE"}"#),
        ("since=2030-01-01T00:00:00Z", "", "only /history"),
        ("capture=FULL", "capture=none", "or full, in lower case"),
    ] {
        let (warnings, events) = replay(&relay, query);

        assert!(matches!(&warnings[..], [only] if only.contains(advice)), "{query}: {warnings:?}");
        assert!(!events.is_empty());
        assert_eq!((Vec::new(), events), replay(&relay, same_as));
    }
}

#[test]
fn valid_empty_and_foreign_parameters_get_no_warning() {
    let relay = start_with_one_event();
    let query = "capture=full&filter=%7B%7D&type=&_=1712&t=5&access_token=x&lastEventId=7&%ff=%zz";

    assert_eq!(replay(&relay, query).0, [""; 0]);
    assert_eq!(relay.get(&format!("/history?session=s&limit=1&{query}")).json().get("warnings"), None);
}

#[test]
fn a_websocket_subscription_reports_an_unknown_capture_level() {
    let relay = Relay::start_default();
    let mut client = Ws::connect_with_role(&relay, "consumer", "page");

    client.send_text(r#"{"type":"subscribe","id":"a","capture":"FULL"}"#);
    let subscribed = client.read_json();

    assert_eq!(subscribed["type"], "subscribed");
    assert!(subscribed["warnings"][0].as_str().unwrap().contains("an unknown level means none"));
}

#[test]
fn a_websocket_subscription_names_the_right_spelling_and_keeps_its_events() {
    let relay = start_with_one_event();

    for (member, advice) in [
        (r#""session":"x""#, r#""filter":{"session":"VALUE"}"#),
        (r#""sessions":["x"]"#, r#""filter":{"session":"VALUE"}"#),
        (r#""sessionId":"x""#, r#""filter":{"session":"VALUE"}"#),
        (r#""session_ids":["x"]"#, r#""filter":{"session":"VALUE"}"#),
        (r#""filter":{"session":"s"},"agent":"x""#, r#""filter":{"agent":"VALUE"}"#),
        (r#""type":"tool.*""#, r#""filter":{"type":"VALUE"}"#),
        (r#""eventTypes":["tool.*"]"#, r#""filter":{"type":"VALUE"}"#),
        (r#""severity":{"gte":"error"}"#, r#""filter":{"severity":"VALUE"}"#),
        (r#""epoch":3"#, r#""filter":{"epoch":NUMBER}"#),
        (r#""filters":{"session":"x"}"#, r#"write "filter""#),
        (r#""Cursor":"now""#, r#"write "cursor""#),
        (r#""live":false"#, "only /stream"),
        (r#""limit":5"#, "only /history"),
    ] {
        let mut client = Ws::connect_with_role(&relay, "consumer", "page");
        client.send_text(format!(r#"{{"type":"subscribe","from":"all",{member}}}"#));
        let warnings = client.read_json()["warnings"].take();

        assert!(warnings[0].as_str().is_some_and(|text| text.contains(advice)), "{member}: {warnings}");
        assert_eq!(warnings[1], Value::Null);
        assert_eq!(client.read_json()["session"], "s");
    }
}

#[test]
fn valid_empty_and_foreign_members_of_a_subscription_get_no_warning() {
    let relay = Relay::start_default();
    let mut client = Ws::connect_with_role(&relay, "consumer", "page");
    let valid = r#""id":"a","filter":{},"cursor":"now","capture":"full""#;

    client.send_text(format!(r#"{{"type":"subscribe",{valid},"session":null,"agent":"","live":true,"trace":7}}"#));

    assert_eq!(client.read_text(), r#"{"type":"subscribed","id":"a"}"#);
}
