//! The byte rate of replays and `/history`, and the share of anonymous clients in the memory for subscriptions.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::newest_events::{Item, Viewer};
use crate::session_prefix::MAIN_TOKEN;
use crate::support::*;

const ANONYMOUS: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' }, capture = 'full' }]\n";
/// So low that a client that has read one page must wait for longer than any test runs.
const TINY_RATE: &str = "1KiB";

fn config_with_read_rate(rate: &str) -> String {
    format!("{HS256}{ANONYMOUS}[[auth.limit]]\nprincipal = 'jwt:viewer'\nread-rate = '{rate}'\n")
}

fn start_relay(settings: &[(&str, &str)]) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &config_with_read_rate(TINY_RATE), |options| {
        options.token(MAIN_TOKEN).env("AEP_ADMIN", "127.0.0.1:0");
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

fn reader(name: &str) -> String {
    signed_token(json!({"sub": name, "aep": {"read": [{"filter": {"session": "public/*"}}]}}))
}

fn publish_large_events(server: &AuthRelay, seqs: std::ops::Range<u64>) {
    let data = format!(r#"{{"note":"{}"}}"#, "x".repeat(100_000));
    seqs.for_each(|seq| server.publish(&[event("public/a", seq).data(&data).build()]));
}

fn filter() -> Value {
    json!({"session": "public/a"})
}

fn expect_seqs(viewer: &mut Viewer, seqs: std::ops::Range<u64>) {
    seqs.for_each(|seq| assert_eq!(viewer.next_event()["seq"], seq));
}

fn times_limited(server: &AuthRelay, name: &str) -> u64 {
    let list = server.send_admin_request(MAIN_TOKEN, "GET /principals").read_response().json();
    let entry = list["principals"].as_array().unwrap().iter().find(|entry| entry["principal"] == name);
    entry.map_or(0, |entry| entry["read_limited"].as_u64().unwrap())
}

#[test]
fn a_page_above_the_rate_gets_429_and_other_clients_do_not() {
    let server = start_relay(&[("AEP_ANONYMOUS_READ_RATE", TINY_RATE)]);
    publish_large_events(&server, 0..3);
    let page = "GET /history?session=public/a";

    for token in [reader("viewer"), String::new()] {
        assert_eq!(server.request_and_read_response(&token, page, "").json()["events"].as_array().unwrap().len(), 3);
        for request in [page, "GET /history"] {
            let refused = server.request_and_read_response(&token, request, "");
            refused.expect_error(429, "limit-exceeded");
            let seconds: u64 = refused.header("retry-after").unwrap().parse().unwrap();
            assert!((200..=340).contains(&seconds), "{seconds}");
        }
        assert_eq!(server.request_status(&token, "GET /history?session=public/a&limit=0"), 200);
    }

    for token in [&reader("another"), MAIN_TOKEN].repeat(3) {
        assert_eq!(server.request_status(token, page), 200);
    }
}

#[test]
fn a_replay_above_the_rate_waits_and_then_misses_nothing() {
    for (settings, cursor) in
        [(&[][..], "last-50"), (&[], "start"), (&[("AEP_HISTORY", "on"), ("AEP_BUFFER", "2")], "start")]
    {
        let server = start_relay(settings);
        publish_large_events(&server, 0..10);
        let mut viewer = Viewer::on_stream(&server, &reader("viewer"), &filter(), cursor);
        wait_until("the replay has paused", || times_limited(&server, "jwt:viewer") > 0);

        expect_seqs(&mut Viewer::on_socket(&server, &reader("another"), &filter(), cursor), 0..10);
        let delivered = server.relay.metric_sum("deliveries", "");
        assert!(delivered <= 12, "{delivered} events were delivered");

        publish_large_events(&server, 10..12);
        server.reload(&config_with_read_rate("1GiB"));
        expect_seqs(&mut viewer, 0..12);
    }
}

#[test]
fn a_join_searches_large_events_of_the_history_in_pages_that_count_towards_the_rate() {
    let server = start_relay(&[("AEP_HISTORY", "on"), ("AEP_BUFFER", "2")]);
    publish_large_events(&server, 0..20);

    let mut viewer = Viewer::on_stream(&server, &reader("viewer"), &filter(), "last-50");
    wait_until("the search has paused", || times_limited(&server, "jwt:viewer") > 0);
    assert_eq!(server.relay.metric_sum("deliveries", ""), 0);

    server.reload(&config_with_read_rate("1GiB"));
    expect_seqs(&mut viewer, 0..20);
}

#[test]
fn a_paced_replay_ends_without_a_reload() {
    let server = start_relay(&[("AEP_ANONYMOUS_READ_RATE", "512KiB")]);
    publish_large_events(&server, 0..10);

    let mut viewer = Viewer::on_socket(&server, "", &filter(), "last-50");

    assert_eq!(viewer.first_events().0.len(), 10);
    assert_eq!(viewer.next_item(), Item::Live);
}

#[test]
fn live_delivery_and_its_catch_up_ignore_the_rate() {
    let server = start_relay(&[("AEP_QUEUE_BYTES", "256KiB"), ("AEP_MAX_BODY", "128KiB")]);
    publish_large_events(&server, 0..3);
    let token = reader("viewer");
    assert_eq!([(); 2].map(|()| server.request_status(&token, "GET /history?session=public/a")), [200, 429]);
    let mut viewer = Viewer::on_stream(&server, &token, &filter(), "now");
    while viewer.next_item() != Item::Live {}

    publish_large_events(&server, 3..200);

    expect_seqs(&mut viewer, 3..200);
    assert!(server.relay.metric_sum("replays", "") > 0, "the viewer never fell behind");
}

#[test]
fn a_filter_that_matches_nothing_still_uses_up_the_rate() {
    let server = start_relay(&[]);
    publish_large_events(&server, 0..10);
    let request = path_with_query("GET /history", &[("session", "public/a"), ("filter", r#"{"agent":"nobody"}"#)]);

    assert_eq!([(); 2].map(|()| server.request_status(&reader("viewer"), &request)), [200, 429]);
}

#[test]
fn anonymous_subscriptions_leave_half_of_the_memory_to_tokens() {
    let server = start_relay(&[("AEP_SUBSCRIPTION_BYTES", "1MiB"), ("AEP_MAX_BODY", "128KiB")]);
    let mut sockets = Vec::new();
    let mut count_admitted = |token: &str| {
        let mut admitted = 0;
        loop {
            let mut ws = server.open_websocket(token, "viewer");
            let names = Vec::from_iter((0..100).map(|number| format!("public/{}/{number:0>64}", sockets.len())));
            ws.send_text(json!({"type": "subscribe", "id": "s", "filter": {"session": names}}).to_string());
            let reply = ws.read_json();
            sockets.push(ws);
            if reply["type"] != "subscribed" {
                assert!(reply["detail"].as_str().unwrap().contains("AEP_SUBSCRIPTION_BYTES"), "{reply}");
                return admitted;
            }
            admitted += 1;
        }
    };

    let (anonymous, with_token) = (count_admitted(""), count_admitted(&reader("tenant")));

    assert!(anonymous > 0 && (anonymous..=2 * anonymous).contains(&with_token), "{anonymous} and {with_token}");
}

#[test]
fn an_anonymous_websocket_closes_with_a_truncated_list_of_positions() {
    let mut server = start_relay(&[]);
    let mut sockets = [String::new(), reader("tenant")].map(|token| {
        let mut ws = server.open_websocket(&token, "viewer");
        ws.subscribe("s", "");
        ws
    });
    server.publish(&[event("public/a", 0).build()]);
    sockets.iter_mut().for_each(|ws| assert_eq!(ws.read_json()["seq"], 0));

    server.relay.signal("TERM");
    let [anonymous, tenant] = sockets.map(|mut ws| ws.read_json());

    assert_eq!((&anonymous["delivered"], &anonymous["truncated"]), (&json!([]), &json!(true)));
    assert_eq!((&tenant["delivered"][0]["seq"], &tenant["truncated"]), (&json!(0), &Value::Null));
    assert!(server.relay.wait_for_exit().success());
}
