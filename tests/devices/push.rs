//! Pushes, as a server that speaks Gorush's `POST /api/push` gets them (contract §7).

use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use crate::gorush::{Behaviour, NO_RESPONSE, PushServer, apns_payload_bytes};
use crate::server::{Account, Route, Server, expect_quiet, new_id, register};
use crate::support::postgres::Certificates;
use crate::support::{Http, request, wait_until};

fn with_pushes(url: &str) -> Server {
    Server::start(|options| {
        options.env("AEP_PUSH_URL", url);
    })
}

/// A phone with this push token, which is not connected.
#[track_caller]
pub fn reachable(ann: &Account<'_>, platform: &str, token: &str) -> String {
    let id = ann.add("mobile");
    let push = json!({"deviceId": id, "platform": platform, "token": token});
    assert_eq!(ann.ask("PUT", "/api/devices/push-token", &push).status, 204);
    id
}

pub fn notify(route: &mut Route, title: &str, body: &str) {
    route.tell("agent-notification-requested", json!({"sessionId": "s", "title": title, "body": body}));
}

#[test]
fn a_desktop_that_registers_is_told_to_its_phones_without_a_sound() {
    let pushes = PushServer::start(&[]);
    let server = with_pushes(&pushes.url);
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    reachable(&ann, "ios", "apple");
    reachable(&ann, "android", "google");
    reachable(&bob, "ios", "stranger");
    let mut desktop = ann.desktop();
    for _ in 0..2 {
        let mut told = [pushes.next(), pushes.next()];
        told.sort_by_key(|push| push["platform"].as_u64());
        for (push, (platform, token)) in told.iter().zip([(1, "apple"), (2, "google")]) {
            assert_eq!((&push["platform"], &push["tokens"]), (&json!(platform), &json!([token])), "{push}");
            assert!(push.get("title").is_none() && push.get("message").is_none_or(|text| text == ""), "{push}");
            let data = &push["data"];
            assert_eq!(data["relayInstanceId"], desktop.answer["relayInstanceId"], "{push}");
            assert_eq!(data["generation"].to_string().replace('"', ""), desktop.answer["generation"].to_string());
        }
        desktop = ann.register("desktop", &register(&desktop.id));
    }
}

#[test]
fn an_alert_of_the_agent_is_pushed_and_that_of_a_phone_is_only_broadcast() {
    let pushes = PushServer::start(&[]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    reachable(&ann, "android", "google");
    notify(&mut phone, "from the phone", "b");
    desktop.told("agent-notification-requested");
    let [title, body] = [256, 2048].map(|most| "é".repeat(most / 2));
    notify(&mut desktop, &format!("{title}é"), &format!("{body}é"));
    assert_eq!(phone.told("agent-notification-requested")["title"], format!("{title}é"), "broadcast as written");
    let push = pushes.next();
    assert_eq!((&push["title"], &push["message"]), (&json!(title), &json!(body)), "cut between characters");
}

/// Returns a JSON string with each UTF-16 code unit escaped.
fn escaped(units: &[u16]) -> String {
    format!("\"{}\"", units.iter().map(|unit| format!("\\u{unit:04x}")).collect::<String>())
}

#[test]
fn an_alert_that_is_cut_at_any_utf16_offset_is_pushed() {
    let pushes = PushServer::start(&[]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    reachable(&ann, "android", "google");
    let units: Vec<u16> = "😀\n👍🏽é".encode_utf16().collect();
    for cut in 1..units.len() {
        // The body also has an emoji directly after a cut.
        let (title, body) = (&units[..cut], &[&units[cut..], &units[..cut], &units[..2]].concat());
        let payload = format!(r#"{{"sessionId":"s","title":{},"body":{}}}"#, escaped(title), escaped(body));
        desktop.text(format!(r#"{{"type":"event","eventType":"agent-notification-requested","payload":{payload}}}"#));
        let push = pushes.next();
        assert_eq!(push["title"], String::from_utf16_lossy(title));
        assert_eq!(push["message"], String::from_utf16_lossy(body));
    }
}

#[test]
fn half_an_emoji_is_replaced_in_a_device_name_and_named_as_the_error_in_an_identifier() {
    let server = Server::start(|_| {});
    let ann = server.account("ann");
    let body = format!(r#"{{"id":"{}","type":"mobile","name":"Ann \ud83d"}}"#, new_id());
    let fields = [("Authorization", &*format!("Bearer {}", ann.secret)), ("Content-Type", "application/json")];
    let added = Http::exchange(&server, request("POST", "/api/devices", &fields, body.as_bytes())).1;
    assert_eq!((added.status, &ann.devices()[0]["name"]), (201, &json!("Ann \u{fffd}")));

    let desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    let payload = r#"{"appSessionId":"s\ud83d","active":true}"#;
    phone.text(format!(r#"{{"type":"event","eventType":"chat:timeline-interest","payload":{payload}}}"#));
    let error = phone.json().to_string();
    assert!(error.contains("appSessionId") && error.contains("lone surrogate"), "{error}");
}

#[test]
fn what_the_push_server_refuses_is_dropped_and_what_it_fails_at_comes_again() {
    let pushes = PushServer::start(&[400, 500]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    reachable(&ann, "ios", "apple");
    for title in ["refused", "failed"] {
        notify(&mut desktop, title, "b");
        assert_eq!(pushes.next()["title"], title);
    }
    assert_eq!(pushes.next()["title"], "failed");
}

#[test]
fn a_push_server_that_never_answers_holds_nobody_up() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = with_pushes(&format!("http://{}", silent.local_addr().unwrap()));
    let ann = server.account("ann");
    reachable(&ann, "ios", "apple");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    for _ in 0..100 {
        notify(&mut desktop, "t", "b");
        phone.told("agent-notification-requested");
    }
    expect_quiet(&mut phone, &mut desktop);
}

#[track_caller]
fn expect_outcome(server: &Server, outcome: &str, phones: u64) {
    wait_until(&format!("{phones} pushes are {outcome}"), || server.metric("pushes", outcome) == phones);
}

#[test]
fn the_topic_goes_to_ios_only_and_alerts_have_a_sound_and_a_collapse_id() {
    let pushes = PushServer::with(Behaviour { uses_p8_key: true, ..Behaviour::default() });
    let server = Server::start(|options| {
        options.env("AEP_PUSH_URL", &pushes.url).env("AEP_PUSH_TOPIC", "com.example.app");
    });
    let ann = server.account("ann");
    reachable(&ann, "ios", "apple");
    reachable(&ann, "android", "google");
    let mut desktop = ann.desktop();
    notify(&mut desktop, "t", "b");
    let mut all = [(); 4].map(|()| pushes.next());
    all.sort_by_key(|push| (push.get("title").is_some(), push["platform"].as_u64()));
    assert_eq!(
        json!(all.each_ref().map(|push| &push["topic"])),
        json!(["com.example.app", null, "com.example.app", null])
    );
    assert_eq!(json!(all.each_ref().map(|push| &push["sound"])), json!([null, null, "default", "default"]));
    assert_eq!(all[3]["android"], json!({"notification": {"tag": all[2]["collapse_id"], "sound": "default"}}));
    expect_outcome(&server, "sent", 4);
}

#[test]
fn failures_reported_with_status_200_are_counted_and_logged() {
    let pushes = PushServer::with(Behaviour { uses_p8_key: true, android_disabled: true, ..Behaviour::default() });
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    reachable(&ann, "ios", "apple");
    reachable(&ann, "android", "google");
    let mut desktop = ann.desktop();
    expect_outcome(&server, "refused", 2);
    // A configuration error must not remove the tokens.
    notify(&mut desktop, "t", "b");
    expect_outcome(&server, "refused", 4);
    expect_outcome(&server, "sent", 0);
    wait_until("both are logged", || {
        ["MissingTopic", "android.enabled"].iter().all(|why| server.stderr().contains(why))
    });
}

#[test]
fn only_dead_tokens_are_removed_although_gorush_masks_them() {
    let pushes = PushServer::start(&[]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let token = |platform: &str, state: &str| format!("{platform:0>30}{state:0<34}");
    for (platform, state) in [("ios", "dead"), ("ios", "fine"), ("android", "dead"), ("android", "fine")] {
        reachable(&ann, platform, &token(platform, state));
    }
    let mut desktop = ann.desktop();
    expect_outcome(&server, "refused", 2);
    notify(&mut desktop, "t", "b");
    let mut alerts = [pushes.next_alert(), pushes.next_alert()];
    alerts.sort_by_key(|push| push["platform"].as_u64());
    assert_eq!(alerts.map(|mut push| push["tokens"].take()), ["ios", "android"].map(|to| json!([token(to, "fine")])));
    expect_outcome(&server, "sent", 4);
}

#[test]
fn a_temporary_provider_error_is_retried_for_the_failed_phones_only() {
    let outages = ["ServiceUnavailable", "Post \"https://apns.test/3/device/{token}\": EOF"].into();
    let pushes = PushServer::with(Behaviour { outages, ..Behaviour::default() });
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let tokens = ["dead", "flaky", "fine"].map(|state| format!("{:0>30}{state:0<34}", ""));
    tokens.iter().for_each(|token| drop(reachable(&ann, "ios", token)));
    notify(&mut desktop, "t", "b");
    let first = pushes.next();
    for retry in [pushes.next(), pushes.next()] {
        assert_eq!((&retry["tokens"], &retry["collapse_id"]), (&json!([tokens[1]]), &first["collapse_id"]));
    }
    expect_outcome(&server, "sent", 2);
    expect_outcome(&server, "refused", 1);
    wait_until("the network error is logged", || server.stderr().contains("EOF"));
    assert!(!server.stderr().contains("flaky"), "tokens stay out of the log");
}

#[test]
fn an_unanswered_alert_is_repeated_once_with_the_same_collapse_id() {
    let pushes = PushServer::start(&[NO_RESPONSE, 504]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    reachable(&ann, "ios", "apple");
    notify(&mut desktop, "t", "b");
    let first = pushes.next();
    assert_eq!(pushes.next(), first);
    expect_outcome(&server, "given-up", 1);
    notify(&mut desktop, "t", "b");
    assert_ne!(pushes.next()["collapse_id"], first["collapse_id"], "separate alerts do not replace each other");
}

#[test]
fn an_alert_fits_into_4096_bytes_after_escaping() {
    let pushes = PushServer::start(&[]);
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    reachable(&ann, "ios", "apple");
    for text in ["<>&", "\"\\\n", "\u{1}", "\u{2028}", "𝄞<<"].map(|text| text.repeat(2048)) {
        desktop.tell("agent-notification-requested", json!({"sessionId": text, "title": text, "body": text}));
        let push = pushes.next();
        assert!((3800..=4096).contains(&apns_payload_bytes(&push)), "{push}");
        assert!(text.starts_with(push["message"].as_str().unwrap()));
    }
}

#[test]
fn a_queued_alert_is_not_sent_to_a_phone_that_has_logged_out_meanwhile() {
    let (hold, gate) = mpsc::channel();
    let pushes = PushServer::with(Behaviour { statuses: [503].into(), gate: Some(gate), ..Behaviour::default() });
    let server = with_pushes(&pushes.url);
    let ann = server.account("ann");
    let (mut desktop, leaving) = (ann.desktop(), ann.again());
    reachable(&ann, "ios", "stays");
    reachable(&leaving, "ios", "leaves");
    notify(&mut desktop, "t", "b");
    assert_eq!(pushes.next()["tokens"].as_array().unwrap().len(), 2);
    assert_eq!(leaving.ask("POST", "/api/logout", &Value::Null).status, 204);
    drop(hold);
    assert_eq!(pushes.next()["tokens"], json!(["stays"]));
}

#[test]
fn a_flood_of_alerts_neither_drops_nor_delays_another_accounts_alert() {
    let (hold, gate) = mpsc::channel();
    let pushes = PushServer::with(Behaviour { gate: Some(gate), ..Behaviour::default() });
    let server = with_pushes(&pushes.url);
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    // Two desktops stay within the rate limit.
    let (mut first, mut second, mut quiet) = (ann.desktop(), ann.desktop(), bob.desktop());
    let (mut witness, mut other_witness) = (ann.phone(&first.id), bob.phone(&quiet.id));
    (0..40).for_each(|number| drop(reachable(&ann, "ios", &format!("ann-{number}"))));
    reachable(&bob, "ios", "bob");
    (0..100).for_each(|_| notify(&mut first, "flood", "b"));
    pushes.next();
    notify(&mut quiet, "single", "b");
    other_witness.told("agent-notification-requested");
    (0..290).for_each(|_| notify(&mut second, "flood", "b"));
    (0..390).for_each(|_| drop(witness.told("agent-notification-requested")));
    ann.devices();
    wait_until("all recipients are looked up", || server.metric("account_questions", "") == 0);
    wait_until("the flood overflows the queue", || server.metric("pushes", "dropped") > 0);
    // The push server has not answered anything yet, and the flood cannot occupy all 32 requests.
    assert!((0..32).any(|_| pushes.next()["title"] == "single"));
    drop(hold);
}

#[test]
#[ignore = "needs openssl"]
fn an_https_push_server_must_have_a_trusted_certificate() {
    let files = Certificates::new();
    let chain = vec![CertificateDer::from_pem_file(files.path("server.crt")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(files.path("server.key")).unwrap();
    #[allow(deprecated, reason = "this build has only one crypto provider")]
    let tls = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    let pushes = PushServer::with(Behaviour { tls: Some(Arc::new(tls)), ..Behaviour::default() });
    for (roots, is_trusted) in [("other.crt", false), ("ca.crt", true)] {
        let server = Server::start(|options| {
            options.env("AEP_PUSH_URL", &pushes.url).env("SSL_CERT_FILE", files.path(roots));
        });
        let ann = server.account("ann");
        reachable(&ann, "ios", roots);
        let _desktop = ann.desktop();
        if is_trusted {
            assert_eq!(pushes.next()["tokens"], json!([roots]));
            expect_outcome(&server, "sent", 1);
        } else {
            wait_until("the certificate is refused", || server.stderr().contains("UnknownIssuer; retrying"));
        }
    }
}
