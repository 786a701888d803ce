//! The watch page behind nginx and HAProxy.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::{require_tools, start_haproxy, start_nginx};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

#[test]
#[ignore = "needs Chromium"]
fn the_page_resumes_200_sessions_through_each_proxy() {
    let program = Chromium::find_executable();
    require_tools();
    let snapshot = scratch_directory("proxied").join("snapshot");
    let start = |port: u16| {
        Relay::start(|options| {
            options.env("AEP_PORT", port).env("AEP_HEARTBEAT", "1").env("AEP_SNAPSHOT", snapshot.display());
        })
    };
    let publish = |relay: &Relay, seq: u64| {
        let data = format!(r#"{{"prompt":"round {seq}"}}"#);
        relay
            .publish(&(0..200).map(|number| event(&format!("s{number}"), seq).data(&data).build()).collect::<Vec<_>>());
    };
    let mut relay = start(0);
    // The proxies' default buffer sizes.
    let proxies =
        [start_nginx(&relay, &[("large_client_header_buffers", "#")]), start_haproxy(&relay, &[("tune.bufsize", "#")])];
    let urls =
        proxies.iter().flat_map(|of| [format!("http://{}/", of.address), format!("https://{}/", of.tls_address)]);
    let mut page = Page::open(&program, &relay, "about:blank");
    publish(&relay, 1);
    for (url, seq) in urls.zip(2..) {
        page.navigate_to(&url);
        page.wait_for_text("#link", "live");
        page.wait_until_true("200 sessions", "document.querySelectorAll('#sessions li').length === 200");
        relay.terminate();
        relay = start(relay.address().port());
        publish(&relay, seq);
        let rows = "[...document.querySelectorAll('#log .says')]";
        page.wait_until_true(
            &url,
            &format!("{rows}.filter((row) => row.textContent === 'round {seq}').length === 200"),
        );
        assert_eq!(page.evaluate_js("document.querySelector('#log').textContent.includes('Gap')"), false);
    }
}

#[test]
#[ignore = "needs other programs"]
fn each_proxy_tells_the_relay_the_scheme_and_port_of_its_own_pages() {
    require_tools();
    let relay = Relay::start(|options| _ = options.token("added"));
    for proxy in [start_nginx(&relay, &[]), start_haproxy(&relay, &[])] {
        let own = format!("https://{}", proxy.tls_address);
        let status = |origin: &str| {
            let mut curl = Command::new("curl");
            curl.args(["-sk", "--noproxy", "*", "-m", "20", "-o", "/dev/null", "-w", "%{http_code}", "-b", "a=b"]);
            curl.args(["-H", "Authorization: Bearer added", "-H", &format!("Origin: {origin}")]);
            String::from_utf8(curl.arg(format!("{own}/history")).output().unwrap().stdout).unwrap()
        };
        let origins = [&*own, &own.replace("https", "http"), "https://127.0.0.1"];
        assert_eq!(origins.map(status), ["200", "403", "403"]);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn behind_a_sign_on_proxy_that_adds_a_jwt_questions_can_be_answered() {
    let program = Chromium::find_executable();
    require_tools();
    let directory = scratch_directory("sign-on");
    let config = directory.join("relay.toml");
    let secret = directory.join("secret");
    fs::write(&secret, "0123456789abcdef0123456789abcdef").unwrap();
    let jwt_table =
        format!("[auth.jwt]\nissuer = 'issuer'\naudience = 'relay'\nsecret-file = '{}'\n", secret.display());
    fs::write(&config, jwt_table).unwrap();
    let sign = |grants: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
        command.args(["token", "sign", "--sub", "ann", "--expires-in", "1h", "--grants", grants, "--config"]);
        let output = command.arg(&config).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        format!("Bearer {}", String::from_utf8(output.stdout).unwrap().trim())
    };
    let relay = Relay::start(|options| {
        options.env("AEP_CONFIG", config.display()).env("AEP_HEARTBEAT", "1");
    });
    let mut agent = Ws::connect_with_headers(&relay, &[("Authorization", &sign(r#"{"publish":true}"#))]);
    agent.send_text(r#"{"type":"hello","versions":["0.1"],"role":"emitter","identity":{"agent":"coder"}}"#);
    assert_eq!(agent.read_json()["type"], "hello");
    let mut page = Page::open(&program, &relay, "about:blank");

    // With `inspect`, `/healthz` looks like that of a relay without a token.
    for (index, inspect) in [false, true].into_iter().enumerate() {
        let bearer = sign(&json!({"read": true, "command": true, "inspect": inspect}).to_string());
        let header = format!("proxy_set_header Authorization \"{bearer}\"; proxy_set_header X-Forwarded-For");
        // Without `X-Forwarded-Host` the relay does not learn the page's port, so the page needs its key.
        let lines = [("proxy_set_header X-Forwarded-For", &*header), ("proxy_set_header X-Forwarded-Host", "#")];
        let proxy = start_nginx(&relay, &lines);
        let session = format!("s{index}");
        let question = r#"{"kind":"permission","prompt":"May I?","options":[{"id":"allow","label":"Allow"}]}"#;
        agent.send_text(event(&session, 0).kind("attention.requested").data(question).build());
        page.navigate_to(&format!("http://{}/#session={session}", proxy.address));
        // The first round's question is still open in the second, and its button can be enabled first.
        let card = format!(".question:has(h3 a[href='#session={session}'])");
        page.click_element_with_text(&format!("{card} button:enabled"), "Allow");
        let command = agent.read_json();
        assert_eq!((&command["session"], &command["data"]["answer"]["option"]), (&json!(session), &json!("allow")));
        agent.send_text(
            event(&session, 1).kind("control.accepted").string_field("cause", command["id"].as_str().unwrap()).build(),
        );
        page.wait_for_text(&format!("{card} .status"), "accepted by coder");
        assert_eq!(page.evaluate_js("/token|Sign out/.test(document.body.innerText)"), false);

        // A client without a `token` option asks for the key only after a refusal. Later clients ask at once.
        page.navigate_to(&format!("http://{}/healthz", proxy.address));
        let states = "import('/client.js').then(({ RelayClient }) => new Promise((resolve) => {
            const states = [];
            new RelayClient().connect({ onStatus: ({ state }) => states.push(state) && state === 'live' && resolve(states) });
        }))";
        assert_eq!(page.evaluate_js(states), json!(["connecting", "reconnecting", "replaying", "live"]));
        assert_eq!(page.evaluate_js(states), json!(["connecting", "replaying", "live"]));
        page.navigate_to("about:blank");
    }
}
