//! Without an admin token, the admin listener shows no more than the relay's own port.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const TOKEN: &str = "token-file = 'DIR/one'\n";
const READS: [&str; 10] = [
    "/state",
    "/connections",
    "/connections/0-999-0",
    "/sessions",
    "/sessions/s",
    "/principals",
    "/slow",
    "/live",
    "/tail",
    "/openapi.json",
];
const OPEN: [&str; 7] = ["/", "/page.js", "/page.css", "/healthz", "/livez", "/readyz", "/metrics"];

fn status(server: &AuthRelay, token: &str, line: &str) -> u16 {
    server.send_admin_request(token, line).read_response_head().status
}

#[test]
fn reads_need_the_relays_token_and_changes_stay_refused() {
    let jwt = token_with_grants(json!({"read": true, "inspect": true}));
    let tokens = ["", "secret-one", &jwt];
    for (settings, admitted) in [
        ("", [true; 3]),
        (TOKEN, [false, true, false]),
        (&format!("{TOKEN}{HS256}"), [false, true, false]),
        (HS256, [false; 3]),
    ] {
        let server = AuthRelay::start(&format!("admin = 0\n{settings}"));
        for (token, is_admitted) in tokens.into_iter().zip(admitted) {
            for path in READS {
                let status = status(&server, token, &format!("GET {path}"));
                let expected: &[u16] = if is_admitted { &[200, 404] } else { &[401] };
                assert!(expected.contains(&status), "{settings} {token} {path}: {status}");
            }
            for path in OPEN {
                assert_eq!(status(&server, token, &format!("GET {path}")), 200, "{settings} {token} {path}");
            }
            for line in ["POST /drain", "POST /reload", "GET /accounts"] {
                assert_eq!(status(&server, token, line), 403, "{settings} {token} {line}");
            }
        }
    }
}

#[test]
fn the_refusal_names_its_remedy_and_the_description_names_the_token() {
    let server = AuthRelay::start(&format!("admin = 0\n{TOKEN}"));

    let refusal = server.send_admin_request("", "GET /sessions").read_response().json();
    assert!(refusal["detail"].as_str().unwrap().contains("AEP_ADMIN_TOKEN"), "{refusal}");

    let paths = &server.send_admin_request("secret-one", "GET /openapi.json").read_response().json()["paths"];
    assert_eq!(paths["/sessions"]["get"]["security"], json!([{"token": []}]));
    assert_eq!(paths["/metrics"]["get"]["security"], json!([]));
}

#[test]
fn with_an_admin_token_the_relays_token_reads_nothing() {
    let server = AuthRelay::start(&format!("admin = 0\nadmin-token-file = 'DIR/two'\n{TOKEN}"));
    for line in ["GET /sessions", "GET /metrics"] {
        assert_eq!(["", "secret-one", "secret-two"].map(|token| status(&server, token, line)), [401, 401, 200]);
    }
}

#[test]
fn a_unix_socket_needs_no_token() {
    let socket = system_scratch_path("admin.sock");
    let server = AuthRelay::start(&format!("admin = 'unix:{}'\n{TOKEN}", socket.display()));
    wait_until("the admin listener is announced", || server.relay.stdout().ends_with('\n'));

    let mut stream = UnixStream::connect(&socket).unwrap();
    stream.write_all(b"GET /sessions HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();

    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    std::fs::remove_file(socket).unwrap();
}

#[cfg(feature = "client")]
mod commands {
    use std::process::Output;
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::support::proxy::{Proxy, read_http_head};

    fn run(url: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
        let mut command = Options::default().build_command();
        command.env("AEP_ADMIN_URL", url).envs(variables.iter().copied()).args(arguments).output().unwrap()
    }

    #[test]
    fn operator_commands_read_with_the_relays_token_from_any_source() {
        let server = AuthRelay::start(&format!("admin = 0\n{TOKEN}"));
        let url = format!("http://{}", server.relay.admin_address());
        let [file, config] = ["one", "relay.toml"].map(|name| server.files.0.join(name).display().to_string());

        for (arguments, variables) in [
            (&["sessions"][..], &[("AEP_TOKEN", "secret-one")][..]),
            (&["connections"], &[("AEP_TOKEN_FILE", &*file)]),
            (&["slow", "--token-file", &file], &[]),
            (&["sessions", "--config", &config], &[("AEP_ADMIN_TOKEN", "of-another-relay")]),
        ] {
            let output = run(&url, arguments, variables);
            assert!(output.status.success(), "{arguments:?}: {output:?}");
        }
        for (command, token, remedy) in [("top", "", "--token-file"), ("drain", "secret-one", "AEP_ADMIN_TOKEN")] {
            let output = run(&url, &[command], &[("AEP_TOKEN", token)]);
            assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(remedy), "{output:?}");
        }
    }

    #[test]
    fn an_unreadable_token_file_stops_an_operator_command_only_as_its_flag() {
        let server = AuthRelay::start("admin = 0");
        let url = format!("http://{}", server.relay.admin_address());
        let config = server.files.write_config("token-file = 'DIR/missing'");

        assert!(run(&url, &["sessions", "--config", config.to_str().unwrap()], &[]).status.success());
        assert_eq!(run(&url, &["sessions", "--token-file", "/nonexistent"], &[]).status.code(), Some(2));
    }

    #[test]
    fn the_relays_token_is_sent_only_to_loopback_after_the_relay_has_refused_a_read() {
        const REFUSAL: &str = r#"{"error":"unauthorized"}"#;
        for (command, host, status, body, expected) in [
            ("sessions", "127.0.0.1", 401, REFUSAL, &[false, true][..]),
            ("top", "127.0.0.1", 401, REFUSAL, &[false, true]),
            ("sessions", "127.0.0.1", 200, r#"{"sessions":[]}"#, &[false]),
            ("sessions", "127.0.0.1", 401, "Sign in", &[false]),
            ("drain", "127.0.0.1", 401, REFUSAL, &[false]),
            // This reaches the test's server, but is not a loopback address.
            ("sessions", "0.0.0.0", 401, REFUSAL, &[false]),
        ] {
            let had_token = Arc::new(Mutex::new(Vec::new()));
            let log = Arc::clone(&had_token);
            let server = Proxy::with_handler(move |mut client| {
                let head = read_http_head(&mut client.reader)?;
                log.lock().unwrap().push(head.contains("sesame"));
                let fields = format!("Connection: close\r\nContent-Length: {}", body.len());
                client.respond_and_close(&format!("HTTP/1.1 {status} X\r\n{fields}\r\n\r\n{body}"))
            });

            run(&format!("http://{host}:{}", server.address.port()), &[command], &[("AEP_TOKEN", "sesame")]);

            assert_eq!(*had_token.lock().unwrap(), expected, "{command} {host} {status} {body}");
        }
    }
}
