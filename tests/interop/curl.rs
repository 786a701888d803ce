//! Tests uploads, streams and connection reuse with `curl`. `tests/relay/readme.rs` runs the README's examples.

use std::io::Write;
use std::process::Stdio;

use crate::support::tool::{self, Program};
use crate::support::*;

/// Runs a shell command with the relay's URL in `$R`, and returns its stdout.
#[track_caller]
fn run_shell(relay: &Relay, line: &str, input: &[u8]) -> String {
    let mut command = tool::command_with_relay_env("sh", relay);
    // Keep `curl` from reading the user's configuration.
    command
        .env("CURL_HOME", "/nonexistent")
        .env("HOME", "/nonexistent")
        .env("R", format!("http://{}", relay.address()));
    command.args(["-c", line]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("a shell starts");
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // If the upload is rejected, `curl` may exit without reading all its input.
            let _ = stdin.write_all(input);
        });
    });
    let output = child.wait_with_output().expect("the shell can be waited for");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
#[ignore = "needs other programs"]
fn curl_follows_a_live_stream() {
    require::program_path("curl");
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut command = tool::command_with_relay_env("curl", &relay);
    command.args(["-q", "-sNf", "-H", "Authorization: Bearer sesame", &format!("http://{}/stream", relay.address())]);
    let mut program = Program::start(&mut command);
    assert_eq!([program.expect_line(), program.expect_line()], [": open", ""]);
    let mut relay = relay;
    for seq in 1..=3 {
        let sent = event("s", seq).build();
        relay.publish(&[&sent]);
        let lines: Vec<String> = (0..4).map(|_| program.expect_line()).collect();
        assert_eq!(
            lines,
            [format!("id: s:0:{seq}"), "event: run.started".to_owned(), format!("data: {sent}"), String::new()]
        );
    }
    assert_eq!(relay.terminate().code(), Some(0));
    // The body ends cleanly, so `curl` exits with status 0.
    assert_eq!(program.read_remaining_lines(), [": shutting-down", ""]);
}

#[test]
#[ignore = "needs other programs"]
fn every_curl_upload_mode_gets_a_response() {
    require::program_path("curl");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", 2_000_000);
    });
    let post = r#"curl -q -s -w ' %{http_code}' -H "Authorization: Bearer $RELAY_TOKEN" $R/events --data-binary @-"#;
    let large: Vec<String> = (1..=10_000).map(|seq| event("s", seq).build()).collect();
    let large = &large.join("\n")[..];
    assert!(large.len() > 1_100_000 && large.len() < 2_000_000, "{}", large.len());
    let accepted = "{\"accepted\":10000} 202";
    // Above 1 MiB, `curl` waits for `100 Continue`. The long timeout keeps it from continuing without one.
    let ways = [
        "-H 'Content-Type: application/x-ndjson' --expect100-timeout 600",
        "-H 'Content-Type: application/x-ndjson' -H 'Expect: 100-continue' --expect100-timeout 600",
        "-H 'Content-Type: application/x-ndjson; charset=utf-8' -H 'Expect:'",
        "-H 'Content-Type: application/x-ndjson' -H 'Transfer-Encoding: chunked' -H 'Expect: 100-continue' --expect100-timeout 600",
        "-H 'Content-Type: application/x-ndjson' --http1.0",
        // The relay ignores the offer to upgrade to HTTP/2.
        "-H 'Content-Type: application/x-ndjson' --http2",
    ];
    for way in ways {
        assert_eq!(run_shell(&relay, &format!("{post} {way}"), large.as_bytes()), accepted, "{way}");
    }
    let over = "x".repeat(30_000_000);
    for way in ["-H 'Expect:'", "-H 'Transfer-Encoding: chunked' -H 'Expect:'", "--expect100-timeout 600"] {
        let printed = run_shell(&relay, &format!("{post} -H 'Content-Type: application/json' {way}"), over.as_bytes());
        assert!(
            printed.starts_with(r#"{"error":"payload-too-large","#) && printed.ends_with(" 413"),
            "{way}: {printed}"
        );
    }
    let wrong = post.replace("$RELAY_TOKEN", "wrong");
    assert_eq!(run_shell(&relay, &wrong, b"{}"), r#"{"error":"unauthorized"} 401"#);
}

#[test]
#[ignore = "needs other programs"]
fn one_connection_serves_many_requests() {
    require::program_path("curl");
    let relay = Relay::start_default();
    let paths = ["events", "nowhere", "healthz", "events"].map(|path| format!("-o /dev/null $R/{path} ")).concat();
    let line = format!("curl -q -s -w '%{{http_code}} %{{num_connects}}\\n' {paths}");
    assert_eq!(run_shell(&relay, &line, b""), "200 1\n404 0\n200 0\n200 0\n");
}
