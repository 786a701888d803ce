//! Mistakes in `[auth]`, the `token` commands, and the recipes in `docs/guide/security.md`.

use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::json;

use crate::fixture::*;
use crate::support::*;

pub fn run_cli_with_config(files: &AuthFiles, arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
    let output = command.env_clear().args(arguments).arg("--config").arg(files.0.join("relay.toml")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn mistakes_in_the_configuration_stop_the_start() {
    let files = AuthFiles::new();
    std::fs::write(files.0.join("jwks"), r#"{"keys":[{"kty":"RSA","n":"AQAB","e":"AQAB"}]}"#).unwrap();
    let remote = HS256.replace("secret-file = 'DIR/secret'", "jwks-url = 'https://127.0.0.1:1/keys'");
    let rule = |text| format!("{HS256}[[auth.jwt.rule]]\n{text}");
    for (config, message) in [
        (named_token_config("one", "raed = true"), ":4: unknown key raed"),
        (named_token_config("one", "read = [{ capture = 'meta' }]"), "capture must be"),
        (named_token_config("one", "read = true\ngrants = {}"), "permissions are given twice"),
        (named_token_config("one", r#"grants = '{"read":false,"read":true}'"#), "repeated"),
        (named_token_config("missing", ""), "No such file"),
        (named_token_config("one", "").repeat(2), "same token"),
        (format!("token-file = 'DIR/one'\n{}", named_token_config("one", "")), "equals AEP_TOKEN"),
        (format!("{HS256}public-key-file = 'DIR/one'"), "exactly one"),
        (format!("{HS256}revoked-subs = 'ann'"), "list of strings"),
        (HS256.replace("/secret", "/one"), "at least 32 bytes"),
        (HS256.replace("secret-file", "public-key-file"), "PUBLIC KEY"),
        (HS256.replace("audience", "#"), "audience must be set"),
        (HS256.replace("'relay'", "[]"), "audience must be set"),
        (HS256.replace("secret-file", "#"), "for OpenID discovery, issuer must use https://"),
        (HS256.replace("secret-file", "jwks-file"), "jwks-file: the key set is not JSON"),
        (HS256.replace("secret-file = 'DIR/secret'", "jwks-file = 'DIR/jwks'"), "no entry is a public signing key"),
        (HS256.replace("[auth.jwt]", "[[auth.jwt]]").repeat(2), "same issuer"),
        (format!("{HS256}ca-file = 'DIR/one'"), "ca-file is for fetching keys"),
        (format!("{remote}ca-file = 'DIR/one'"), "contains no certificate"),
        (format!("{remote}proxy = 'socks5://u:secret-one@127.0.0.1'"), "proxy must be a URL"),
        (format!("{remote}proxy = 'http://u:secret-one@127.0.0.1:80800'"), "a port of up to 65535"),
        (remote.replace(":1/", ":80800/"), "a port of up to 65535"),
        (format!("{remote}bearer-token-file = 'DIR/missing'"), "bearer-token-file is"),
        (format!("{remote}bearer-token-file = 'DIR/relay.toml'"), "must hold one token"),
        (format!("{HS256}separators = {{ groups = '' }}"), "separators must be a table"),
        (format!("{HS256}require = {{ groups = [] }}"), "require must be a table"),
        (rule("wehn = { groups = 'a' }\ngrants = {}"), "unknown key wehn"),
        (rule("when = { groups = {} }\ngrants = {}"), "when must be a table"),
        (rule("when = { groups = 'a' }"), "must have grants"),
        (rule("grants.read = [{ session = '{sub}' }]"), "rule 1: read: each entry"),
        (rule("grants.read = [{ capture = '{level}' }]"), "rule 1: read: capture must be"),
        (rule("grants.publish = [{ session = '{sub' }]"), "rule 1: write {NAME}"),
        (rule("grants.publish = [{ agent = '{sub}*' }]"), "only at the end of a session"),
        (named_token_config("one", "publish = [{ session = '*-pay' }]"), "only at the end of a session"),
    ] {
        files.write_config(&config);
        for argument in ["check-config", "--port=0"] {
            let (status, text) = run_cli_with_config(&files, &[argument]);
            assert!(status == 2 && text.contains(message) && !text.contains("secret-one"), "{config}: {status} {text}");
        }
    }
}

#[test]
fn the_refusal_of_a_jwt_names_its_cause() {
    let server = AuthRelay::start(HS256);
    let valid = signed_token(json!({}));
    let (message, _) = valid.rsplit_once('.').unwrap();
    let (header, claims) = message.split_once('.').unwrap();
    let with_header = |header: &str| format!("{}.{claims}.AAAA", URL_SAFE_NO_PAD.encode(header));
    for (token, cause) in [
        (signed_token(json!({"groups": "g".repeat(13_000)})), "larger than 16 KiB"),
        (format!("{header}.AAAA.AAAA.AAAA.AAAA"), "encrypted"),
        (message.to_owned(), "three dot-separated parts"),
        (with_header(r#"{"alg":7}"#), "header must be"),
        (with_header(r#"{"alg":"none"}"#), "unsigned"),
        (with_header(r#"{"alg":"HS256","crit":["b64"]}"#), "(crit)"),
        (with_header(r#"{"alg":"HS512"}"#), "(alg) does not match"),
        (format!("{header}.W10.AAAA"), "claims must be a JSON object"),
        (format!("{valid}="), "not in unpadded base64url"),
        (format!("{message}.AAAA"), "signature does not match"),
        (signed_token(json!({"exp": "soon"})), "numbers of seconds"),
        (signed_token(json!({"sub": 7})), "must be strings"),
    ] {
        let response = server.request_and_read_response(&token, "GET /metrics", "");
        let challenge = response.header("www-authenticate").unwrap();
        assert!(response.status == 401 && challenge.contains(cause), "{cause}: {challenge}");
        let (status, text) = run_cli_with_config(&server.files, &["token", "inspect", &token]);
        assert!(status == 1 && text.contains(cause), "{cause}: {text}");
    }

    let without_issuer = AuthRelay::start(&named_token_config("one", ""));
    let response = without_issuer.request_and_read_response(&valid, "GET /metrics", "");
    assert!(response.header("www-authenticate").unwrap().contains("no JWT issuer"));
}

#[test]
fn a_secret_of_two_crlf_lines_verifies_with_either_line_ending() {
    let files = AuthFiles::new();
    std::fs::write(files.0.join("secret"), format!("{SECRET}\r\n{SECRET}\r\n")).unwrap();
    let server = AuthRelay::start_with(files, HS256, |_| {});
    let token = token_with_grants(json!({"inspect": true}));
    let (message, _) = token.rsplit_once('.').unwrap();
    for (separator, expected) in [("\r\n", 200), ("\n", 200), ("", 401)] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, [SECRET; 2].join(separator).as_bytes());
        let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(&key, message.as_bytes())));
        assert_eq!(server.request_status(&token, "GET /metrics"), expected, "{separator:?}");
    }
}

#[test]
fn a_skipped_block_of_a_public_key_file_gets_a_warning() {
    let public = format!("-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA{}=\n-----END PUBLIC KEY-----\n", "A".repeat(43));
    let certificate = include_str!("../../src/auth/tests/pem/certificate.pem");
    for (other, warns) in [
        (certificate, true),
        (&public.replace("PUBLIC", "RSA PUBLIC"), true),
        (&format!("  {public}"), true),
        (&format!("# {public}"), false),
        (&public, false),
    ] {
        let files = AuthFiles::new();
        std::fs::write(files.0.join("secret"), [&public, other].concat()).unwrap();
        let server = AuthRelay::start_with(files, &HS256.replace("secret-file", "public-key-file"), |_| {});
        server.relay.reload();
        wait_until("the log is written", || server.relay.stderr().contains("configuration reloaded"));
        assert_eq!(server.relay.stderr().contains("verify no JWT"), warns, "{other}");
        let (status, text) = run_cli_with_config(&server.files, &["check-config"]);
        assert_eq!((status, text.contains("verify no JWT")), (0, warns), "{other}: {text}");
    }
}

#[test]
fn a_malformed_grant_invalidates_the_whole_token() {
    let server = AuthRelay::start(&format!("{HS256}default-grants = {{ inspect = true }}"));
    assert_eq!(
        [signed_token(json!({})), token_with_grants(json!({}))]
            .map(|token| server.request_status(&token, "GET /metrics")),
        [200, 403]
    );
    for grants in [
        json!(null),
        json!(true),
        json!({"inspect": "true"}),
        json!({"inspect": true, "raed": true}),
        json!({"inspect": true, "read": [{"session": "s"}]}),
        json!({"inspect": true, "read": [{"filter": null}]}),
        json!({"inspect": true, "read": [{"capture": "meta"}]}),
        json!({"inspect": true, "read": [{"capture": null}]}),
        json!({"inspect": true, "publish": [{"capture": ["none", "meta"]}]}),
        json!({"inspect": true, "publish": [{"session": []}]}),
        json!({"inspect": true, "command": {"session": "s"}}),
        json!({"inspect": true, "tenant": ""}),
    ] {
        assert_eq!(server.request_status(&token_with_grants(grants.clone()), "GET /metrics"), 401, "{grants}");
    }
}

#[test]
fn a_signed_token_passes_inspection_and_works() {
    let server = AuthRelay::start(HS256);
    let run = |arguments: &[&str]| run_cli_with_config(&server.files, arguments);
    let grants = json!({"read": [{"filter": {"session": "s".repeat(2000)}}]}).to_string();
    let (_, token) = run(&["token", "sign", "--sub", "ann", "--grants", &grants]);
    assert_eq!(server.request_status(token.trim(), "GET /stream"), 200, "{token}");
    for (arguments, status, message) in [
        (&["token", "inspect", &token][..], 0, "valid: expires in"),
        (&["token", "inspect", &signed_token(json!({"exp": 1}))], 1, "token-expired"),
        (&["token", "inspect", "a.b.c"], 1, "not a JWT"),
        (&["token", "sign", "--sub", "ann", "--grants", r#"{"raed":true}"#], 1, "raed: unknown grant"),
    ] {
        let outcome = run(arguments);
        assert!(outcome.0 == status && outcome.1.contains(message), "{outcome:?}");
    }
    // The client commands send a JWT that is longer than AEP_TOKEN may be.
    if cfg!(feature = "client") {
        let file = server.files.0.join("jwt");
        std::fs::write(&file, token).unwrap();
        let outcome = run(&[
            "roster",
            "--port",
            &server.relay.address().port().to_string(),
            "--token-file",
            file.to_str().unwrap(),
        ]);
        assert_eq!(outcome.0, 0, "{outcome:?}");
    }
}

#[test]
fn the_documented_named_tokens_get_their_grants_in_one_configuration() {
    // The guide adds entries at the end of the file, because TOML would read a later general setting as part of the
    // entry. The agent's token receives its sessions' commands, but cannot subscribe.
    let blocks =
        include_str!("../../docs/guide/security.md").split("```").filter_map(|block| block.strip_prefix("toml\n"));
    let config: String = blocks.filter(|block| block.starts_with("[[auth.token]]")).collect();
    let files = AuthFiles::new();
    let names = ["coder", "dashboard", "approver"];
    for name in names.into_iter().chain(["payments"]) {
        std::fs::write(files.0.join(format!("{name}.token")), name).unwrap();
    }
    let server = AuthRelay::start_with(files, &config.replace("/etc/aep-relay", "DIR"), |_| {});
    let [mut coder, mut dashboard, mut approver] = names.map(|name| server.open_websocket(name, name));
    for frame in [r#"{"type":"subscribe"}"#, r#"{"type":"roster"}"#] {
        coder.send_text(frame);
        coder.expect_error("unauthorized");
    }
    dashboard.subscribe("x", "");
    approver.subscribe("x", "");
    coder.send_text(event("s1", 1).agent("coder").kind("attention.requested").capture("full").build());
    assert_eq!([&dashboard.read_json()["capture"], &approver.read_json()["capture"]], ["metadata", "full"]);
    let answer = command_event("control.attention.respond", "s1").build();
    dashboard.send_text(&answer);
    dashboard.expect_error("unauthorized");
    approver.send_text(&answer);
    coder.expect_messages(&[answer]);
    assert_eq!(["pay-1", "s1"].map(|session| server.may_publish("payments", session)), [true, false]);
}

#[test]
fn inspecting_a_named_token_shows_its_principal_and_grants_but_not_the_token() {
    let files = AuthFiles::new();
    let jwt = signed_token(json!({}));
    std::fs::write(files.0.join("two"), &jwt).unwrap();
    let named =
        named_token_config("one", "publish = [{ session = 'pay-*' }]") + &named_token_config("two", "read = true");

    for config in [named.clone(), format!("{named}{HS256}")] {
        files.write_config(&config);

        for (token, name, grants) in
            [("secret-one\r\n", "one", r#"{"publish":[{"session":"pay-*"}]}"#), (&jwt, "two", r#"{"read":true}"#)]
        {
            let expected = format!("principal: token:{name}\ngrants: {grants}\nvalid: does not expire\n");
            assert_eq!(run_cli_with_config(&files, &["token", "inspect", token]), (0, expected));
        }

        let (status, text) = run_cli_with_config(&files, &["token", "inspect", "secret-three"]);
        assert!(status == 1 && text.contains("matches no [[auth.token]]") && !text.contains("secret-"), "{text}");
    }
}

#[test]
fn inspecting_an_unknown_token_without_a_configuration_mentions_no_file() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
    let output = command.env_clear().args(["token", "inspect", "nope"]).output().unwrap();

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).ends_with("the input is not a JWT\n"), "{output:?}");
}

/// Runs `check-config` with the files' configuration and `AEP_TOKEN`. Returns its output in a pipe and in a terminal.
fn check_config_in_pipe_and_terminal(files: &AuthFiles, flags: &str) -> [String; 2] {
    let line = format!("'{}' check-config relay.toml {flags}", env!("CARGO_BIN_EXE_aep-relay"));
    let run = |command: &mut Command| {
        command.env_clear().env("AEP_TOKEN", "secret-main-0123456789abcdef").current_dir(&files.0);

        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n")
    };

    let piped = run(Command::new("/bin/sh").args(["-c", &line]));
    [piped, run(Command::new(require::program_path("script")).args(["-qec", &line, "/dev/null"]))]
}

#[test]
#[ignore = "needs other programs"]
fn check_config_ends_with_a_summary_only_in_a_terminal() {
    let files = AuthFiles::new();
    files.write_config(&format!("port = 9000\n{HS256}"));

    for (flags, changed, verdict) in [
        ("", &["port 9000 file", "token set environment"][..], "usable\n"),
        ("--data-dir data", &["port 9000 file", "data-dir data flag", "token set environment"], "1 warning\n"),
        ("--data-dir secret", &["port 9000 file", "data-dir secret flag", "token set environment"], "2 warnings\n"),
    ] {
        let [piped, terminal] = check_config_in_pipe_and_terminal(&files, flags);
        let (table, summary) = terminal.split_once("\nChanged settings:\n").unwrap();
        let (settings, ending) = summary.split_once("Named tokens: 0. JWT issuers: 1.\n\n").unwrap();
        let (warnings, last_line) = ending.split_once("OK: the configuration is ").unwrap();

        let rows = settings.lines().skip(1).map(|row| row.split_whitespace().take(3).collect::<Vec<_>>().join(" "));
        assert_eq!(rows.filter(|row| !row.starts_with("config ")).collect::<Vec<_>>(), changed);
        assert!(last_line.ends_with(verdict), "{ending}");
        assert_eq!(piped, format!("{table}{warnings}"));
        assert!(!terminal.contains("secret-main") && !terminal.contains(SECRET), "{terminal}");
    }
}
