//! Tests the conversions between the released and the private form of a subcommand.

use super::*;
use crate::ops::config::CommandLine;
use crate::ops::machine_resources::Machine;

fn parse(line: &str) -> Config {
    let line = CommandLine::parse(["aep-relay"].into_iter().chain(line.split_whitespace())).unwrap();
    Config::resolve(&line, &|_| None, Machine::raise_limit_and_detect()).unwrap()
}

fn assert_same_command(command: Option<Command>, line: &str) {
    assert_eq!(format!("{command:?}"), format!("{:?}", parse(line).parsed_command), "{line}");
}

#[test]
fn a_released_command_is_completed_to_the_parsed_one() {
    let mut lines = vec![
        "dlq list --tenant-id t --session s --limit 3 --json --url http://relay",
        "dlq show x --url http://relay",
        "dlq redrive x",
        "dlq redrive x --to-all",
        "dlq redrive --session s --tenant-id t --to-all",
        "dlq drop x",
        "dlq drop --session s --tenant-id t",
        "account add x",
        "token inspect x",
        "check-config",
        "backup /copy",
    ];
    if cfg!(feature = "client") {
        lines.extend([
            "tail --session s --type t --severity error --filter {} --capture none --last 2 --no-follow -n 4 --json",
            "tail --from s:1:2 --positions file --ws --raw --no-color --url http://relay",
            "pub file --rate 5",
            "pub --type t --agent a --session s --data {} --capture full",
            "send s cancel --run r",
            "roster",
            "check --warn 1 --critical 2",
            "reload",
            "generate nginx",
            "demo",
        ]);
    }

    for line in lines {
        let config = parse(line);
        assert_same_command(Some(config.complete_command(config.command.as_ref().expect(line))), line);
    }
}

#[test]
fn a_change_to_the_public_field_decides_the_subcommand() {
    for (parsed, replacement, expected) in [
        ("", "dlq show x", "dlq show x"),
        ("dlq show x", "", ""),
        (
            "dlq list --session s --url http://relay",
            "dlq list --json",
            "dlq list --json --session s --url http://relay",
        ),
        ("dlq list --session s", "account list", "account list"),
        // A subcommand without a released form has priority.
        ("migrate", "account list", "migrate"),
    ] {
        let config = Config { command: parse(replacement).command, ..parse(parsed) };
        assert_same_command(config.subcommand(), expected);
    }
}
