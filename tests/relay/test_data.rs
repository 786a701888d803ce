//! `.ci/fetch-test-data` against a local Git repository, and how tests treat missing data and programs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::program::expect_success;
use crate::support::{require, scratch_directory, subprocess};

/// Each copied file's path in its repository, and in the fetched directory.
const FILES: &[(&str, &str)] = &[
    ("conformance/fixtures/golden/golden.jsonl", "aep/golden.jsonl"),
    ("conformance/fixtures/attr-match/cases.json", "aep/attr-match.json"),
    ("conformance/fixtures/downlevel/cases.json", "aep/downlevel.json"),
    ("conformance/fixtures/invalid/cases.json", "aep/invalid.json"),
    ("conformance/fixtures/mappings/claude-code.json", "agent-hooks/claude-code.json"),
    ("conformance/fixtures/mappings/codex.json", "agent-hooks/codex.json"),
    ("conformance/fixtures/mappings/gemini-cli.json", "agent-hooks/gemini-cli.json"),
    ("conformance/fixtures/mappings/qwen-code.json", "agent-hooks/qwen-code.json"),
    ("schemas/aep-event.schema.json", "aep-schemas/aep-event.schema.json"),
    ("schemas/types/agent.idle.schema.json", "aep-schemas/agent.idle.schema.json"),
    ("conformance/manifest.json", "sessions/manifest.json"),
    ("conformance/fixtures/delivery.ndjson", "sessions/delivery.ndjson"),
];

/// A directory with a Git repository in `origin`, from which the script fetches into `data`.
struct Workspace(PathBuf);

impl Workspace {
    fn new() -> Self {
        require::installed_programs(&["git", "jq"]);
        let workspace = Self(scratch_directory("test data"));
        fs::create_dir(workspace.0.join("origin")).unwrap();
        workspace.run_git_in_origin(&["init"]);
        workspace
    }

    fn run_git_in_origin(&self, arguments: &[&str]) -> String {
        let mut git = Command::new("git");
        git.current_dir(self.0.join("origin")).env("GIT_CONFIG_GLOBAL", "/dev/null");
        expect_success(git.args(["-c", "user.name=test", "-c", "user.email="]).args(arguments)).trim().to_owned()
    }

    fn write_json(&self, path: &str, content: &Value) {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{content}\n")).unwrap();
    }

    fn read_fetched_json(&self, path: &str) -> Value {
        serde_json::from_slice(&fs::read(self.0.join("data").join(path)).unwrap()).unwrap()
    }

    /// Commits a version of every file, and returns the commit's hash.
    fn commit_data_version(&self, version: u32) -> String {
        for (path, _) in FILES {
            self.write_json(&format!("origin/{path}"), &json!({"path": path, "version": version}));
        }
        self.run_git_in_origin(&["add", "."]);
        self.run_git_in_origin(&["commit", "--message=Update"]);
        self.run_git_in_origin(&["rev-parse", "HEAD"])
    }

    /// Runs the script with these revisions. If it fails, returns its standard error.
    fn run_fetch_script(&self, activity: &str, sessions: &str) -> Result<(), String> {
        let url = format!("file://{}/origin", self.0.display()).replace(' ', "%20");
        fs::write(self.0.join("pins"), format!("activity {url} {activity}\nsessions {url} {sessions}\n")).unwrap();
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.ci/fetch-test-data"));
        let output = script.args([self.0.join("data"), self.0.join("pins")]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    }

    #[track_caller]
    fn assert_fetched_version(&self, version: u32) {
        for (path, fetched) in FILES {
            assert_eq!(self.read_fetched_json(fetched), json!({"path": path, "version": version}));
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_pinned_commits_are_fetched_only_when_the_pins_change() {
    let workspace = Workspace::new();
    let [first, second, _] = [1, 2, 3].map(|version| workspace.commit_data_version(version));
    workspace.run_fetch_script(&first, &format!("{second}^")).unwrap();
    workspace.assert_fetched_version(1);
    workspace.run_fetch_script(&second, &second).unwrap();
    fs::remove_dir_all(workspace.0.join("origin")).unwrap();
    workspace.run_fetch_script(&second, &second).unwrap();
    workspace.assert_fetched_version(2);
}

#[test]
#[ignore = "needs other programs"]
fn capture_levels_are_derived_from_the_schemas() {
    let workspace = Workspace::new();
    let level = |level| json!({"x-aep-capture": level});
    let properties = json!({
        "name": level("metadata"),
        "notes": {"x-aep-capture": "metadata", "items": {"properties": {"text": level("redacted")}}},
        "input": {"x-aep-capture": "full", "properties": {"inner": level("full")}},
    });
    workspace.write_json("origin/schemas/types/note.added.schema.json", &json!({"properties": properties}));
    let commit = workspace.commit_data_version(1);
    workspace.run_fetch_script(&commit, &commit).unwrap();
    let expected = json!({"agent.idle": {}, "note.added": {"notes[].text": "redacted", "input": "full"}});
    assert_eq!(workspace.read_fetched_json("aep/capture-levels.json")["types"], expected);
}

#[test]
#[ignore = "needs other programs"]
fn a_failed_fetch_keeps_the_previous_data() {
    let workspace = Workspace::new();
    let [first, second] = [1, 2].map(|version| workspace.commit_data_version(version));
    workspace.run_fetch_script(&first, &first).unwrap();
    assert!(workspace.run_fetch_script(&second, &"1".repeat(40)).unwrap_err().contains("cannot fetch 1111"));
    workspace.run_git_in_origin(&["rm", "conformance/manifest.json"]);
    workspace.run_git_in_origin(&["commit", "--message=Remove"]);
    assert!(
        workspace
            .run_fetch_script(&second, &workspace.run_git_in_origin(&["rev-parse", "HEAD"]))
            .unwrap_err()
            .contains("manifest.json")
    );
    workspace.assert_fetched_version(1);
}

#[test]
#[ignore = "needs other programs"]
fn a_directory_that_the_script_did_not_create_is_not_replaced() {
    let workspace = Workspace::new();
    let commit = workspace.commit_data_version(1);
    workspace.write_json("data/notes.json", &json!("kept"));
    assert!(workspace.run_fetch_script(&commit, &commit).unwrap_err().contains("was not created by this script"));
    assert_eq!(workspace.read_fetched_json("notes.json"), "kept");
}

#[test]
fn missing_data_fails_the_test() {
    subprocess::expect_failure_in_child_process("absent.json does not exist", || {
        _ = require::test_data_text("agent-hooks/absent.json")
    });
}

#[test]
fn a_missing_program_fails_the_test() {
    subprocess::expect_failure_in_child_process("this test needs absent-program", || {
        _ = require::program_path("absent-program")
    });
}

#[test]
fn a_test_that_needs_an_installed_program_fails_unless_it_is_ignored() {
    if subprocess::is_child_process() {
        return require::installed_programs(&["sh"]);
    }
    // The wrapper keeps the program, `--exact` and the name, and drops any `--include-ignored`.
    let output = subprocess::current_test_command(&["sh", "-c", r#"exec "$0" "$1" "$2""#])
        .env_remove("TEST_TLS")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ignore this test, which needs sh"), "{output:?}");
}
