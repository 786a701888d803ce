//! A value that probably does not mean what was intended gets one warning, and a similar healthy value gets none.

use super::{CommandLine, Invocation};
use crate::ops::machine_resources::Machine;

const MACHINE: Machine = Machine { cores: 2, descriptors: 20_000, memory: 20 << 30 };

/// Returns the warnings about values for the words of `command`, followed by `value`.
fn warnings(command: &str, value: &str) -> Vec<String> {
    let words = ["aep-relay"].into_iter().chain(command.split(' ')).chain([value]);
    let line = CommandLine::parse(words).unwrap();
    Invocation::resolve(&line, &|_| None, MACHINE).unwrap().config.value_warnings
}

/// Checks that `command` warns with `cause` after each value in `suspect`, and is silent after each in `healthy`.
#[track_caller]
fn check(command: &str, cause: &str, suspect: &[&str], healthy: &[&str]) {
    for value in suspect {
        let warnings = warnings(command, value);
        assert!(warnings.len() == 1 && warnings[0].contains(cause), "{command} {value}: {warnings:?}");
    }
    for value in healthy {
        assert_eq!(warnings(command, value), [""; 0], "{command} {value}");
    }
}

#[test]
fn a_plain_number_far_from_the_default_gets_a_warning() {
    check("--device-record-time", "add a unit", &["1", "24"], &["60", "1s"]);
    check("--idle-time", "not milliseconds", &["60000"], &["1000", "36000", "86400", "60000s"]);
    check("--device-flush-interval", "not milliseconds", &["250"], &["1", "0.25", "250ms"]);
    check("token issue ann --expires-in", "add a unit", &["30", "365"], &["3600", "30s"]);
    check("token sign --sub ann --expires-in", "add a unit", &["12"], &["300", "86400"]);
    check("--session-bytes", "bytes; add a unit", &["256", "4096"], &["256B", "256M", "1048576"]);
    check("--device-event-bytes", "bytes; add a unit", &["512"], &["4096", "512K"]);
    check("--principal-byte-rate", "bytes; add a unit", &["10"], &["10000"]);
}

#[test]
fn a_byte_rate_written_like_a_bit_rate_gets_a_warning() {
    check("--principal-byte-rate", "not bits", &["100Mb", "1 Gb"], &["100MB", "100mb", "100Mib"]);
    check("--max-body", "", &[], &["1Mb"]);
}

#[test]
fn a_repeated_list_setting_gets_a_warning() {
    check("--hosts=a --hosts", "only the last", &["b"], &[]);
    check("--origins http://a serve --origins", "only the last", &["http://b"], &[]);
    check("--trusted-proxies unix --trusted-proxies", "only the last", &["::1"], &[]);
    check("--admin-hosts a --port 1 --port 2 --hosts", "", &[], &["a,b"]);
}

#[cfg(feature = "client")]
#[test]
fn the_durations_of_client_commands_get_the_same_warnings() {
    check("notify --format json --max-age", "add a unit", &["24"], &["24h", "600"]);
    check("log debug --for", "add a unit", &["5"], &["5s", "300"]);
    check("send s cancel --wait", "not milliseconds", &["5000"], &["5", "3600"]);
    check("hook install codex --timeout", "not milliseconds", &["800"], &["2", "800ms"]);
    check("hook codex --timeout", "", &[], &["800"]);
    check("setup --hook-flags", "not milliseconds", &["--timeout 800"], &["--timeout 800ms"]);
    check("setup --notify-flags", "add a unit", &["--max-age 24"], &["--max-age 24h"]);
    check("check --critical", "milliseconds; write", &["2", "0.5"], &["0", "50", "2s", "2ms"]);
}

#[cfg(feature = "client")]
#[test]
fn a_selection_that_cannot_match_as_intended_gets_a_warning() {
    let impossible = ["tool", "Tool.Failed", "tool.", "a.b c.d", "a.b|c.d", "a.b,", ""];
    check("tail --type", "matches no event", &impossible, &["tool.*", "x.my-co.a.b", "own.kind_2", "a.b, c.*"]);
    for command in ["tail", "questions", "notify --format json"] {
        check(&format!("{command} --session"), "not a list", &["a,b"], &["a b", "a:b"]);
        check(&format!("{command} --agent"), "is empty", &[""], &["a"]);
        let suspect = [r#"{"type":"a.b,c.d"}"#, r#"{"type":["a.b","tool"]}"#];
        let healthy = [r#"{"type":["a.b","c.*"]}"#, r#"{"session":"a,b"}"#];
        check(&format!("{command} --filter"), "matches no event", &suspect, &healthy);
    }
    check("tail --from", "not a list", &["a:0:1,b:0:2"], &["a,b:0:2", "all"]);
    check("dlq drop --session", "not a list", &["a,b"], &["a"]);
    check("dlq list --tenant-id", "not a list", &["a,b"], &["a"]);
    check("pub --type run.started --session", "", &[], &["a,b"]);
}

#[cfg(feature = "client")]
#[test]
fn a_secret_in_place_of_a_variable_name_gets_a_warning_that_omits_it() {
    check(
        "hook install codex --secret-env",
        "not a variable's name",
        &["$KEY", "A B", "A,$B"],
        &["MY_KEY2", "A,B", "A, B", "A,", "A,,B"],
    );
    assert!(!warnings("hook install codex --secret-env", "sk-hunter2").concat().contains("hunter2"));
}
