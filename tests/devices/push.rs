//! Push notifications, as received by a mock of Gorush's `POST /api/push` (protocol §7).

use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use crate::harness::{Account, DeviceConnection, Server, expect_no_pending_frames, new_device_id, register_frame};
use crate::mock_push_server::{CHALLENGE, NO_RESPONSE, PushServer, PushServerBehaviour, apns_payload_bytes};
use crate::support::postgres::Certificates;
use crate::support::{Http, request_bytes, wait_until};

fn server_with_push_url(url: &str) -> Server {
    Server::start(|options| {
        options.env("AEP_PUSH_URL", url);
    })
}

/// Adds a phone without connecting it, and returns its id.
#[track_caller]
pub fn add_phone_with_push_token(ann: &Account<'_>, platform: &str, token: &str) -> String {
    let id = ann.add_device("mobile");
    let push = json!({"deviceId": id, "platform": platform, "token": token});
    assert_eq!(ann.request("PUT", "/api/devices/push-token", &push).status, 204);
    id
}

pub fn request_notification(route: &mut DeviceConnection, title: &str, body: &str) {
    route.send_event("agent-notification-requested", json!({"sessionId": "s", "title": title, "body": body}));
}

#[test]
fn a_desktop_registration_sends_a_silent_push_to_its_phones() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    add_phone_with_push_token(&ann, "ios", "apple");
    add_phone_with_push_token(&ann, "android", "google");
    add_phone_with_push_token(&bob, "ios", "stranger");
    let mut desktop = ann.connect_new_desktop();
    for _ in 0..2 {
        let mut received = [pushes.next_notification(), pushes.next_notification()];
        received.sort_by_key(|push| push["platform"].as_u64());
        for (push, (platform, token)) in received.iter().zip([(1, "apple"), (2, "google")]) {
            assert_eq!((&push["platform"], &push["tokens"]), (&json!(platform), &json!([token])), "{push}");
            assert!(push.get("title").is_none() && push.get("message").is_none_or(|text| text == ""), "{push}");
            let data = &push["data"];
            assert_eq!(data["relayInstanceId"], desktop.response["relayInstanceId"], "{push}");
            assert_eq!(data["generation"].to_string().replace('"', ""), desktop.response["generation"].to_string());
        }
        desktop = ann.register("desktop", &register_frame(&desktop.id));
    }
}

#[test]
fn a_desktop_alert_is_pushed_but_a_phone_alert_is_only_broadcast() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    add_phone_with_push_token(&ann, "android", "google");
    // A phone's registration is not pushed either.
    let _other_phone = ann.connect_new_phone(&desktop.id);
    request_notification(&mut phone, "from the phone", "b");
    desktop.expect_event("agent-notification-requested");
    let [title, body] = [256, 2048].map(|most| "é".repeat(most / 2));
    request_notification(&mut desktop, &format!("{title}é"), &format!("{body}é"));
    assert_eq!(
        phone.expect_event("agent-notification-requested")["title"],
        format!("{title}é"),
        "broadcast as written"
    );
    let push = pushes.next_notification();
    assert_eq!((&push["title"], &push["message"]), (&json!(title), &json!(body)), "cut between characters");
}

/// Returns a JSON string with each UTF-16 code unit escaped.
fn escape_utf16_as_json(units: &[u16]) -> String {
    format!("\"{}\"", units.iter().map(|unit| format!("\\u{unit:04x}")).collect::<String>())
}

#[test]
fn an_alert_truncated_at_any_utf16_offset_is_pushed() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "android", "google");
    let units: Vec<u16> = "😀\n👍🏽é".encode_utf16().collect();
    for cut in 1..units.len() {
        // The body also has an emoji directly after a cut.
        let title = &units[..cut];
        let body = &[&units[cut..], &units[..cut], &units[..2]].concat();
        let payload = format!(
            r#"{{"sessionId":"s","title":{},"body":{}}}"#,
            escape_utf16_as_json(title),
            escape_utf16_as_json(body)
        );
        desktop
            .send_text(format!(r#"{{"type":"event","eventType":"agent-notification-requested","payload":{payload}}}"#));
        let push = pushes.next_notification();
        assert_eq!(push["title"], String::from_utf16_lossy(title));
        assert_eq!(push["message"], String::from_utf16_lossy(body));
    }
}

#[test]
fn a_lone_surrogate_is_replaced_in_a_device_name_but_rejected_in_an_identifier() {
    let server = Server::start(|_| {});
    let ann = server.create_account("ann");
    let body = format!(r#"{{"id":"{}","type":"mobile","name":"Ann \ud83d"}}"#, new_device_id());
    let fields = [("Authorization", &*format!("Bearer {}", ann.secret)), ("Content-Type", "application/json")];
    let added =
        Http::send_on_new_connection(&server, request_bytes("POST", "/api/devices", &fields, body.as_bytes())).1;
    assert_eq!((added.status, &ann.list_devices()[0]["name"]), (201, &json!("Ann \u{fffd}")));

    let desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let payload = r#"{"appSessionId":"s\ud83d","active":true}"#;
    phone.send_text(format!(r#"{{"type":"event","eventType":"chat:timeline-interest","payload":{payload}}}"#));
    let error = phone.read_json().to_string();
    assert!(error.contains("appSessionId") && error.contains("lone surrogate"), "{error}");
}

#[test]
fn rejected_pushes_are_dropped_and_push_server_failures_are_retried() {
    let pushes = PushServer::start(&[400, 500]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "ios", "apple");
    for title in ["refused", "failed"] {
        request_notification(&mut desktop, title, "b");
        assert_eq!(pushes.next_notification()["title"], title);
    }
    assert_eq!(pushes.next_notification()["title"], "failed");
}

#[test]
fn a_push_that_a_firewall_has_challenged_is_retried() {
    let pushes = PushServer::start(&[CHALLENGE]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "ios", "apple");

    request_notification(&mut desktop, "t", "b");
    assert_eq!(pushes.next_notification(), pushes.next_notification());
    await_push_outcome_count(&server, "sent", 1);
}

#[test]
fn an_unresponsive_push_server_does_not_delay_devices() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = server_with_push_url(&format!("http://{}", silent.local_addr().unwrap()));
    let ann = server.create_account("ann");
    add_phone_with_push_token(&ann, "ios", "apple");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    for _ in 0..100 {
        request_notification(&mut desktop, "t", "b");
        phone.expect_event("agent-notification-requested");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[track_caller]
fn await_push_outcome_count(server: &Server, outcome: &str, phones: u64) {
    wait_until(&format!("{phones} pushes are {outcome}"), || server.metric_sum("pushes", outcome) == phones);
}

#[test]
fn the_topic_goes_to_ios_only_and_alerts_have_a_sound_and_a_collapse_id() {
    let pushes =
        PushServer::start_with_behaviour(PushServerBehaviour { uses_p8_key: true, ..PushServerBehaviour::default() });
    let server = Server::start(|options| {
        options.env("AEP_PUSH_URL", &pushes.url).env("AEP_PUSH_TOPIC", "com.example.app");
    });
    let ann = server.create_account("ann");
    add_phone_with_push_token(&ann, "ios", "apple");
    add_phone_with_push_token(&ann, "android", "google");
    let mut desktop = ann.connect_new_desktop();
    request_notification(&mut desktop, "t", "b");
    let mut all = [(); 4].map(|()| pushes.next_notification());
    all.sort_by_key(|push| (push.get("title").is_some(), push["platform"].as_u64()));
    assert_eq!(
        json!(all.each_ref().map(|push| &push["topic"])),
        json!(["com.example.app", null, "com.example.app", null])
    );
    assert_eq!(json!(all.each_ref().map(|push| &push["sound"])), json!([null, null, "default", "default"]));
    assert_eq!(all[3]["android"], json!({"notification": {"tag": all[2]["collapse_id"], "sound": "default"}}));
    await_push_outcome_count(&server, "sent", 4);
}

#[test]
fn failures_reported_with_status_200_are_counted_and_logged() {
    let pushes = PushServer::start_with_behaviour(PushServerBehaviour {
        uses_p8_key: true,
        android_disabled: true,
        ..PushServerBehaviour::default()
    });
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    add_phone_with_push_token(&ann, "ios", "apple");
    add_phone_with_push_token(&ann, "android", "google");
    let mut desktop = ann.connect_new_desktop();
    await_push_outcome_count(&server, "refused", 2);
    // A configuration error must not remove the tokens.
    request_notification(&mut desktop, "t", "b");
    await_push_outcome_count(&server, "refused", 4);
    await_push_outcome_count(&server, "sent", 0);
    wait_until("both are logged", || {
        ["MissingTopic", "android.enabled"].iter().all(|why| server.stderr().contains(why))
    });
}

#[test]
fn only_invalid_push_tokens_are_removed_although_gorush_masks_them_in_its_response() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let token = |platform: &str, state: &str| format!("{platform:0>30}{state:0<34}");
    for (platform, state) in [("ios", "dead"), ("ios", "fine"), ("android", "dead"), ("android", "fine")] {
        add_phone_with_push_token(&ann, platform, &token(platform, state));
    }
    let mut desktop = ann.connect_new_desktop();
    await_push_outcome_count(&server, "refused", 2);
    request_notification(&mut desktop, "t", "b");
    let mut alerts = [pushes.next_alert(), pushes.next_alert()];
    alerts.sort_by_key(|push| push["platform"].as_u64());
    assert_eq!(alerts.map(|mut push| push["tokens"].take()), ["ios", "android"].map(|to| json!([token(to, "fine")])));
    await_push_outcome_count(&server, "sent", 4);
}

#[test]
fn a_temporary_provider_error_is_retried_for_the_failed_phones_only() {
    let outages = ["ServiceUnavailable", "Post \"https://apns.test/3/device/{token}\": EOF"].into();
    let pushes = PushServer::start_with_behaviour(PushServerBehaviour { outages, ..PushServerBehaviour::default() });
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let tokens = ["dead", "flaky", "fine"].map(|state| format!("{:0>30}{state:0<34}", ""));
    tokens.iter().for_each(|token| drop(add_phone_with_push_token(&ann, "ios", token)));
    request_notification(&mut desktop, "t", "b");
    let first = pushes.next_notification();
    for retry in [pushes.next_notification(), pushes.next_notification()] {
        assert_eq!((&retry["tokens"], &retry["collapse_id"]), (&json!([tokens[1]]), &first["collapse_id"]));
    }
    await_push_outcome_count(&server, "sent", 2);
    await_push_outcome_count(&server, "refused", 1);
    wait_until("the network error is logged", || server.stderr().contains("EOF"));
    assert!(!server.stderr().contains("flaky"), "tokens stay out of the log");
}

#[test]
fn an_alert_that_the_push_server_leaves_unanswered_is_resent_once_with_its_collapse_id() {
    let pushes = PushServer::start(&[NO_RESPONSE, 504]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "ios", "apple");
    request_notification(&mut desktop, "t", "b");
    let first = pushes.next_notification();
    assert_eq!(pushes.next_notification(), first);
    await_push_outcome_count(&server, "given-up", 1);
    request_notification(&mut desktop, "t", "b");
    assert_ne!(
        pushes.next_notification()["collapse_id"],
        first["collapse_id"],
        "separate alerts do not replace each other"
    );
}

#[test]
fn an_alert_fits_into_4096_bytes_after_escaping() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "ios", "apple");
    for text in ["<>&", "\"\\\n", "\u{1}", "\u{2028}", "𝄞<<"].map(|text| text.repeat(2048)) {
        desktop.send_event("agent-notification-requested", json!({"sessionId": text, "title": text, "body": text}));
        let push = pushes.next_notification();
        assert!((3800..=4096).contains(&apns_payload_bytes(&push)), "{push}");
        assert!(text.starts_with(push["message"].as_str().unwrap()));
    }
}

#[test]
fn a_queued_alert_is_not_sent_to_a_phone_that_has_logged_out_meanwhile() {
    let (hold, gate) = mpsc::channel();
    let pushes = PushServer::start_with_behaviour(PushServerBehaviour {
        statuses: [503].into(),
        gate: Some(gate),
        ..PushServerBehaviour::default()
    });
    let server = server_with_push_url(&pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let leaving = ann.with_new_token();
    add_phone_with_push_token(&ann, "ios", "stays");
    add_phone_with_push_token(&leaving, "ios", "leaves");
    request_notification(&mut desktop, "t", "b");
    assert_eq!(pushes.next_notification()["tokens"].as_array().unwrap().len(), 2);
    assert_eq!(leaving.request("POST", "/api/logout", &Value::Null).status, 204);
    drop(hold);
    assert_eq!(pushes.next_notification()["tokens"], json!(["stays"]));
}

#[test]
fn a_flood_of_alerts_neither_drops_nor_delays_another_accounts_alert() {
    let (hold, gate) = mpsc::channel();
    let pushes =
        PushServer::start_with_behaviour(PushServerBehaviour { gate: Some(gate), ..PushServerBehaviour::default() });
    let server = server_with_push_url(&pushes.url);
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    // Two desktops stay within the rate limit.
    let mut first = ann.connect_new_desktop();
    let mut second = ann.connect_new_desktop();
    let mut quiet = bob.connect_new_desktop();
    let mut witness = ann.connect_new_phone(&first.id);
    let mut other_witness = bob.connect_new_phone(&quiet.id);
    (0..40).for_each(|number| drop(add_phone_with_push_token(&ann, "ios", &format!("ann-{number}"))));
    add_phone_with_push_token(&bob, "ios", "bob");
    (0..100).for_each(|_| request_notification(&mut first, "flood", "b"));
    pushes.next_notification();
    request_notification(&mut quiet, "single", "b");
    other_witness.expect_event("agent-notification-requested");
    (0..290).for_each(|_| request_notification(&mut second, "flood", "b"));
    (0..390).for_each(|_| drop(witness.expect_event("agent-notification-requested")));
    ann.list_devices();
    wait_until("all recipients are looked up", || server.metric_sum("account_questions", "") == 0);
    wait_until("the flood overflows the queue", || server.metric_sum("pushes", "dropped") > 0);
    // The push server has not answered anything yet, and the flood cannot occupy all 32 requests.
    assert!((0..32).any(|_| pushes.next_notification()["title"] == "single"));
    drop(hold);
}

#[test]
#[ignore = "needs other programs"]
fn an_https_push_server_must_have_a_trusted_certificate() {
    let files = Certificates::new();
    let chain = vec![CertificateDer::from_pem_file(files.file_path("server.crt")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(files.file_path("server.key")).unwrap();
    #[allow(deprecated, reason = "this build has only one crypto provider")]
    let tls = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    let pushes = PushServer::start_with_behaviour(PushServerBehaviour {
        tls: Some(Arc::new(tls)),
        ..PushServerBehaviour::default()
    });
    for (roots, is_trusted) in [("other.crt", false), ("ca.crt", true)] {
        let server = Server::start(|options| {
            options.env("AEP_PUSH_URL", &pushes.url).env("SSL_CERT_FILE", files.file_path(roots));
        });
        let ann = server.create_account("ann");
        add_phone_with_push_token(&ann, "ios", roots);
        let _desktop = ann.connect_new_desktop();
        if is_trusted {
            assert_eq!(pushes.next_notification()["tokens"], json!([roots]));
            await_push_outcome_count(&server, "sent", 1);
        } else {
            wait_until("the certificate is refused", || server.stderr().contains("UnknownIssuer; retrying"));
        }
    }
}

#[test]
fn each_push_names_the_desktop_that_caused_it() {
    let pushes = PushServer::start(&[]);
    let server = server_with_push_url(&pushes.url);
    for platform in ["ios", "android"] {
        let account = server.create_account(platform);
        add_phone_with_push_token(&account, platform, platform);

        let mut desktops = [(); 2].map(|()| {
            let desktop = account.connect_new_desktop();
            assert_eq!(pushes.next_notification()["data"]["desktopDeviceId"], desktop.id);
            desktop
        });

        for desktop in &mut desktops {
            request_notification(desktop, "t", "b");
            let data = json!({"type": "agent-notification-requested", "sessionId": "s", "desktopDeviceId": desktop.id});
            assert_eq!(pushes.next_notification()["data"], data);
        }
    }
}
