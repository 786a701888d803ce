//! `tail` and `pub` with tokens that expire or may only publish.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

fn client_command(server: &AuthRelay, token_file: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
    command.env_clear().args(arguments).arg(format!("--url=http://{}", server.relay.address()));
    command.env("XDG_STATE_HOME", server.files.0.join("state"));
    command.arg("--token-file").arg(server.files.0.join(token_file));
    command
}

#[test]
fn tail_and_pub_read_the_token_file_again_after_an_expiry() {
    let server = AuthRelay::start(HS256);
    let grants = json!({"publish": true, "read": true});
    let expiring = signed_token(json!({"exp": unix_time_seconds() + 5.0, "aep": grants}));
    fs::write(server.files.0.join("jwt"), &expiring).unwrap();
    let mut tails = [&[][..], &["--ws"]].map(|flags| {
        let mut command = client_command(&server, "jwt", &["tail", "--from=all", "-n=2"]);
        let mut tail = command.args(flags).stdout(Stdio::piped()).spawn().unwrap();
        (BufReader::new(tail.stdout.take().unwrap()).lines(), tail)
    });
    let mut publisher = client_command(&server, "jwt", &["pub"]).stdin(Stdio::piped()).spawn().unwrap();
    for seq in 0..2 {
        if seq == 1 {
            fs::write(server.files.0.join("jwt"), token_with_grants(grants.clone()) + "\n").unwrap();
            wait_until("the first token has expired", || server.request_status(&expiring, "GET /stream?live=0") == 401);
        }
        let sent = event("s", seq).build();
        writeln!(publisher.stdin.as_mut().unwrap(), "{sent}").unwrap();
        tails.iter_mut().for_each(|(lines, _)| assert_eq!(lines.next().unwrap().unwrap(), sent));
    }
    assert!(publisher.wait().unwrap().success());
    assert!(tails.into_iter().all(|(_, mut tail)| tail.wait().unwrap().success()));

    fs::write(server.files.0.join("jwt"), &expiring).unwrap();
    let output = client_command(&server, "jwt", &["tail"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "an expired token that is not replaced is an error");
}

#[test]
fn commands_name_the_cause_of_a_refused_jwt() {
    let server = AuthRelay::start(HS256);
    for (claims, cause) in [(json!({"aud": "other"}), "audience (aud)"), (json!({"x": "x".repeat(13_000)}), "16 KiB")] {
        fs::write(server.files.0.join("jwt"), signed_token(claims)).unwrap();
        for arguments in [&["tail"][..], &["roster"]] {
            let output = client_command(&server, "jwt", arguments).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{arguments:?}: {output:?}");
        }
    }
}

#[test]
fn pub_assigns_sequence_numbers_with_the_documented_publish_only_token() {
    let grants = r#"publish = [{ agent = "coder", session = ["s1", "s2"] }, { agent = "coder", type = "agent.*" }]"#;
    let server = AuthRelay::start(&named_token_config("one", grants));
    let publish =
        |session| client_command(&server, "one", &["pub", "--type=run.started", "--agent=coder", session]).output();
    for seq in 0..2 {
        let output = publish("--session=s1").unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["seq"], seq);
    }
    assert_eq!(publish("--session=other").unwrap().status.code(), Some(1));
}

/// Runs `check` with a named token that has these grants. Returns the exit status and the first line.
fn run_check_with_grants(grants: &str) -> (Option<i32>, String) {
    let server = AuthRelay::start(&named_token_config("one", grants));
    let output = client_command(&server, "one", &["check"]).output().unwrap();

    (output.status.code(), String::from_utf8(output.stdout).unwrap().lines().next().unwrap().to_owned())
}

#[test]
fn check_names_the_documented_grants_that_let_it_pass() {
    let publish = r#"publish = [{ session = "aep-relay-check" }]"#;
    let read = r#"read = [{ filter = { session = "aep-relay-check" } }]"#;
    let team_read = "read = [{ filter = { session = 'pay-*' } }]";

    for (grants, status, step) in [
        (format!("publish = [{{ session = 'pay-*' }}]\n{team_read}"), 3, "publish"),
        (read.to_owned(), 3, "publish"),
        (publish.to_owned(), 3, "stream"),
        (format!("{publish}\n{team_read}"), 2, "seen_by_stream"),
    ] {
        let (code, line) = run_check_with_grants(&grants);
        assert_eq!(code, Some(status), "{line}");
        assert!(line.contains(&format!("step {step} failed")), "{line}");
        assert!(line.contains(&format!("needs the grants {publish} and {read}")), "{line}");
    }

    let needed = format!("{publish}\n{read}");
    assert_eq!(run_check_with_grants(&needed).0, Some(0));
    assert!(include_str!("../../docs/reference/commands.md").contains(&needed));
}
