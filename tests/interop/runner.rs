//! `.cargo/runner`, which makes the manual's test commands run the ignored tests that they name.

use std::process::Command;

/// Runs this suite through the script with no programs to be found, and returns its output.
fn run(arguments: &[&str]) -> String {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.cargo/runner"));
    command.arg(std::env::current_exe().unwrap()).args(arguments);
    command.env_clear().env("PATH", "/nonexistent");
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
fn the_manuals_commands_run_their_tests_and_report_what_is_missing() {
    for arguments in [&["reference::"][..], &["reference::", "--ignored"], &["pages"]] {
        let output = run(arguments);
        assert!(output.contains("this test needs"), "{output}");
        assert!(output.contains("; 0 ignored;"), "{output}");
    }
}

#[test]
fn other_commands_still_report_tests_as_ignored() {
    let output = run(&["sdk_smoke_suites"]);
    assert!(output.contains("0 failed; 1 ignored;"), "{output}");
}
