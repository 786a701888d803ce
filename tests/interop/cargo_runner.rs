//! `.cargo/runner`, which makes the test commands of released manuals run the ignored tests that they name.

use std::process::Command;

/// The shell writes the stubs, because a file that this process has written can be busy in another test's child.
const RUN_STUB: &str = r#"
    printf '#!/bin/sh\necho "$@"' >"$PROGRAM"
    printf '#!/bin/sh\necho nats-server: v%s' "$NATS" >nats-server
    chmod +x "$PROGRAM" nats-server
    PATH=$PWD exec "$0" "./$PROGRAM" "$@"
"#;

/// Returns the arguments that the script adds for `program`, on a machine with this version of NATS.
fn arguments_added_by_runner(program: &str, arguments: &str, nats: &str) -> String {
    let directory = crate::support::scratch_directory("runner");
    let mut command = Command::new("sh");
    command.args(["-c", RUN_STUB, concat!(env!("CARGO_MANIFEST_DIR"), "/.cargo/runner")]);
    command.args(arguments.split_whitespace());
    let output = command.env("PROGRAM", program).env("NATS", nats).current_dir(&directory).output().unwrap();
    std::fs::remove_dir_all(directory).unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().strip_prefix(arguments).unwrap().trim().to_owned()
}

#[test]
fn the_runner_adds_include_ignored_only_to_test_commands_from_released_manuals() {
    for (program, arguments, added) in [
        ("interop-1a", "reference::", "--include-ignored"),
        ("interop-1a", "pages", "--include-ignored --skip proxied:: --skip slow_links::"),
        ("sessions-1a", "seeded_faults --nocapture", "--include-ignored"),
        ("cluster-1a", "seeded_faults --nocapture", "--include-ignored"),
        ("cluster-1a", "answers_like_the_model", "--include-ignored"),
        ("interop-1a", "reference:: --ignored", ""),
        ("interop-1a", "", ""),
        ("cluster-1a", "pages", ""),
        ("aep-relay", "demo", ""),
    ] {
        assert_eq!(arguments_added_by_runner(program, arguments, "2.12.0"), added, "{program} {arguments}");
    }
}

#[test]
fn an_old_nats_server_gets_only_the_fault_tests_that_it_supports() {
    for version in ["2.9.10", "2.10.0", "2.11.9"] {
        let added = arguments_added_by_runner("cluster-1a", "seeded_faults", version);
        assert_eq!(added, "--include-ignored --skip seeded_faults_with_three");
    }
}
