//! Tests the help and the usage errors, which must know the settings that a command line does not name.

use super::CommandLine;
use super::invocation::usage_error;
use crate::ops::config::{Source, all_setting_rows};

fn parse(line: &str) -> Result<CommandLine, clap::Error> {
    CommandLine::parse(["aep-relay"].into_iter().chain(line.split(' ')))
}

fn error_for(line: &str) -> String {
    usage_error(&parse(line).unwrap_err()).to_string()
}

#[test]
fn every_way_to_ask_for_help_lists_settings_that_are_not_named() {
    for line in ["--help", "help", "help serve", "serve --help", "--port 1 --help", "--sessions help", "-hV"] {
        let help = parse(line).unwrap_err().to_string();
        assert!(all_setting_rows().all(|row| help.contains(&format!("--{} ", row.flag))), "{line}");
    }
    for line in ["-h", "tail -h", "help hook codex", "hook help codex", "hook codex --help", "setup -yh"] {
        let setting = if line.starts_with("setup") { "--port <PORT>" } else { "--token-file <PATH>" };
        assert!(parse(line).unwrap_err().to_string().contains(setting), "{line}");
    }
}

#[test]
fn a_value_that_looks_like_a_request_for_help_stays_a_value() {
    for (line, flag, value) in [("--data-dir help", "data-dir", "help"), ("--host -h", "host", "-h")] {
        assert_eq!(parse(line).unwrap().flags.values, [(flag, value.to_owned())].into());
    }
}

#[test]
fn an_unknown_flag_gets_the_closest_setting_or_argument_as_a_suggestion() {
    for (line, meant) in [
        ("--prot 1", Some("--port")),
        ("--max-bdy=1", Some("--max-body")),
        ("hook codex --token-fil x", Some("--token-file")),
        ("hook codex --timeot 1s", Some("--timeout")),
        ("tail --jsno", Some("--json")),
        ("--zzz", None),
        ("tail -- --port", None),
    ] {
        let error = error_for(line);
        let suggested = error.split_once("did you mean '").and_then(|(_, rest)| rest.split('\'').next());
        assert_eq!(suggested, meant, "{error}");
    }
}

#[test]
fn usage_errors_show_no_password_or_token() {
    for line in [
        "--token=sesame",
        "--token sesame",
        "--admin-token=sesame --help",
        "--database-url=postgres://ada:sesame@db/relay",
        "postgres://ada:sesame@db/relay",
        "tail --url http://ada:sesame@relay",
        "tail --url ada:sesame@relay",
        "tail --url http://relay/?access_token=sesame",
        "tail --ulr=http://ada:sesame@relay",
        "tail http://ada:sesame@relay",
        "check http://ada:sesame@relay",
        "drain --admin-url http://ada:sesame@relay",
        "move k --from http://ada:sesame@relay --to http://relay",
    ] {
        let error = error_for(line);
        assert!(!error.contains("sesame"), "{line}: {error}");
    }
}

#[test]
fn other_urls_do_not_count_as_the_url_of_the_relay() {
    for line in [
        "notify --format ntfy --to http://a --link http://b --proxy http://c",
        "dlq list --session-database-url-file x",
    ] {
        assert_ne!(parse(line).unwrap().url_source, Some(Source::Flag), "{line}");
    }
}
