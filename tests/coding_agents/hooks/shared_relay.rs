//! Hooks on a shared relay: session prefixes, the token check of `hook install`, machines and branches.

use std::process::Output;

use super::*;

/// Starts a relay with one scoped token, `team-secret`, that has these grants.
pub(super) fn fixture_with_scoped_token(agent: &'static str, grants: &str) -> HookFixture {
    let files = TempHome::new();
    fs::write(files.0.join("team.token"), "team-secret").unwrap();
    let config = format!("[[auth.token]]\nname = 'team'\nfile = '{}/team.token'\n{grants}\n", files.0.display());
    fs::write(files.0.join("relay.toml"), config).unwrap();
    let setup = HookFixture::with_options(agent, |options| {
        options.token(TOKEN).env("AEP_CONFIG", files.0.join("relay.toml").display());
    });
    HookFixture { home: files, ..setup }
}

impl HookFixture {
    fn run_hook_install(&self, token: Option<&str>, flags: &[&str]) -> Output {
        let url = format!("--url=http://{}", self.relay.address());
        let mut install =
            self.home.aep_relay_command(&["hook", "install", self.agent, &url, PATIENT, "--settings=hooks.json"]);
        install.args(flags).envs(token.map(|token| ("AEP_TOKEN", token))).output().unwrap()
    }

    /// Starts the installed command of a hook through a shell, as an agent does.
    fn start_installed_hook(&self, input: &Value) -> HookProcess {
        let settings: Value = serde_json::from_slice(&fs::read(self.home.0.join("hooks.json")).unwrap()).unwrap();
        let handler = &settings["hooks"][input["hook_event_name"].as_str().unwrap()][0]["hooks"][0];
        HookProcess::start(
            self.home.command_in_home("/bin/sh").args(["-c", handler["command"].as_str().unwrap()]),
            &input.to_string(),
        )
    }
}

#[track_caller]
fn assert_exit_status_and_output(output: &Output, status: i32, text: &str) {
    let printed = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(status) && printed.contains(text), "{}: {printed}", output.status);
}

#[test]
fn a_token_limited_to_a_prefix_publishes_every_hook_and_receives_answers() {
    for prefix in ["pay-", "-ann o'neil|7/"] {
        let setup = fixture_with_scoped_token("claude-code", &format!("publish = [{{ session = \"{prefix}*\" }}]"));
        let installed = setup.run_hook_install(Some("team-secret"), &[&format!("--session-prefix={prefix}")]);
        assert_exit_status_and_output(&installed, 0, "lets the token publish");
        assert_eq!(installed.stderr, b"");
        for name in ["SessionStart", "TeammateIdle"] {
            assert_eq!(setup.start_installed_hook(&hook_input(name, json!({}))).wait_for_stdout_and_stderr(), ["", ""]);
        }
        let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
        let waiting = setup.start_installed_hook(&permission_request_input("ls"));
        setup.answer_expecting_accepted(&questions.next_message().json(), &json!({"option": "allow"}));
        assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
        assert_eq!(setup.event_types()[..2], ["session.started", "x.claude-code.session.teammate_idle"]);
        assert!(setup.published_events().iter().all(|event| event["session"] == format!("{prefix}s")));
    }
}

#[test]
fn install_fails_for_a_token_that_cannot_publish_and_the_check_publishes_nothing() {
    let setup = fixture_with_scoped_token("codex", "publish = [{ session = 'pay-*' }]");
    let mut stream = Sse::subscribe(&setup.relay, &[]);
    assert_exit_status_and_output(&setup.run_hook_install(Some("team-secret"), &[]), 1, "--session-prefix");
    assert_exit_status_and_output(
        &setup.run_hook_install(Some("team-secret"), &["--session-prefix=ops-"]),
        1,
        "a session named ops-",
    );
    assert_exit_status_and_output(&setup.run_hook_install(Some("mistyped"), &["--session-prefix=pay-"]), 1, "401");
    assert_exit_status_and_output(
        &setup.run_hook_install(Some("team-secret"), &["--session-prefix="]),
        2,
        "--session-prefix",
    );
    assert_exit_status_and_output(
        &setup.run_hook_install(Some("team-secret"), &["--session-prefix=pay-*"]),
        2,
        "without the grant's final *",
    );
    assert!(!setup.home.0.join("hooks.json").exists() && !setup.home.0.join(".config").exists());
    assert_exit_status_and_output(&setup.run_hook_install(Some("team-secret"), &["--no-check"]), 0, "are now");
    assert_exit_status_and_output(
        &setup.run_hook_install(Some("team-secret"), &["--session-prefix=pay-"]),
        0,
        "lets the token publish",
    );
    assert_eq!(setup.relay.healthz_counter("sessions"), 0);
    setup.run_hook(&hook_input("Stop", json!({})), &[]);
    assert_eq!(stream.next_message().json()["type"], "run.finished", "the first event that a consumer receives");
}

#[test]
fn install_reports_what_a_narrow_grant_leaves_out() {
    for (grants, status, text) in [
        ("read = true", 1, "Nothing was installed"),
        ("publish = [{ agent = 'claude-code' }]", 1, "the events of codex"),
        ("publish = [{ capture = 'metadata' }]", 0, "may not publish attention.requested, control.accepted,"),
    ] {
        assert_exit_status_and_output(
            &fixture_with_scoped_token("codex", grants).run_hook_install(Some("team-secret"), &[]),
            status,
            text,
        );
    }
}

#[test]
fn install_succeeds_before_a_relay_runs_with_the_generated_token() {
    let mut setup = HookFixture::new("codex");
    assert_exit_status_and_output(&setup.run_hook_install(None, &[]), 0, "Restart the relay with that file");
    let port = setup.relay.address().port();
    setup.relay.kill();
    assert_exit_status_and_output(&setup.run_hook_install(None, &[]), 0, "the token was not checked");
    assert_exit_status_and_output(&setup.run_hook_install(Some(TOKEN), &[]), 0, "the token was not checked");
    let token = fs::read_to_string(setup.home.0.join(".config/aep-relay/token")).unwrap();
    setup.relay = Relay::start(|options| {
        options.token(token.trim()).env("AEP_PORT", port);
    });
    let installed = setup.run_hook_install(None, &["--remove-hook-flags=--token-file"]);
    assert_exit_status_and_output(&installed, 0, "lets the token publish");
    assert_eq!(setup.start_installed_hook(&hook_input("Stop", json!({}))).wait_for_stdout_and_stderr(), ["", ""]);
    assert_eq!(setup.event_types(), ["run.finished"]);
}

#[test]
#[ignore = "needs Python"]
fn events_name_their_machine_and_branch_as_the_capture_level_allows() {
    let setup = HookFixture::new("codex");
    let git = |arguments: &str| {
        let mut git = setup.home.command_in_home("git");
        git.env("PATH", std::env::var_os("PATH").unwrap()).args([
            "-c",
            "user.name=t",
            "-c",
            "user.email=t@example.org",
        ]);
        let output = git.args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    git("init -b trunk one/api");
    git("-C one/api commit --allow-empty -m first");
    git("-C one/api worktree add -b fix/login ../../two/api");
    git("-C one/api worktree add --detach ../../three/api");
    fs::create_dir(setup.home.0.join("two/api/src")).unwrap();
    let start = |session: &str, directory: &str, flags: &[&str]| {
        let cwd = setup.home.0.join(directory);
        setup.run_hook(&json!({"hook_event_name": "SessionStart", "session_id": session, "cwd": cwd}), flags);
        setup.published_events().into_iter().find(|event| event["session"] == session).unwrap()
    };
    let detached = format!("api (detached at {})", &git("-C one/api rev-parse HEAD")[..7]);
    for (directory, label) in [("one/api", "api (trunk)"), ("two/api/src", "src (fix/login)"), ("three/api", &detached)]
    {
        assert_eq!(start(directory, directory, &["--capture=redacted"])["data"]["label"], label);
    }
    let host = String::from_utf8(Command::new("uname").arg("-n").output().unwrap().stdout).unwrap();
    let default = start("default", "one/api", &[]);
    assert_eq!(default["source"], format!("aep://{}/agent/codex", host.trim()));
    assert!(!default.to_string().contains("trunk"), "{default}");
    assert_eq!(start("named", "one/api", &["--machine=desk 7"])["source"], "aep://desk%207/agent/codex");
    assert_eq!(start("none", "one/api", &["--capture=none"])["source"], "aep://localhost/aep-relay");

    git("-C one/api switch -c hotfix");
    let mut request = permission_request_input("git push");
    request["cwd"] = json!(setup.home.0.join("one/api"));
    let (waiting, question) = setup.ask_question(&request, &["--wait=1ms"]);
    waiting.expect_no_decision("no answer arrived");
    let prompt = question["data"]["prompt"].as_str().unwrap();
    assert!(prompt.ends_with("Working directory: ~/one/api\nGit branch: hotfix"), "{prompt}");
    for lowered in Sse::replay(&setup.relay, &[("from", "all"), ("capture", "metadata")]) {
        assert!(["trunk", "fix/login", "hotfix"].iter().all(|branch| !lowered.data().contains(branch)));
    }
    setup.assert_events_match_schemas();
}

#[test]
fn a_session_keeps_its_source_and_numbering_across_a_rename_and_an_upgrade() {
    let setup = HookFixture::new("codex");
    for machine in ["--machine=first", "--machine=second"] {
        setup.run_hook(&hook_input("SessionStart", json!({"source": "startup"})), &[machine]);
    }
    let state = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).unwrap().next().unwrap().unwrap();
    let released = r#"{"epoch":0,"next_seq":7,"run":{"id":"turn","event":"start"},"calls":[],"questions":[]}"#;
    fs::write(state.path(), released).unwrap();
    setup.run_hook(&hook_input("Stop", json!({})), &[]);
    let events: Vec<Value> =
        setup.published_events().iter().map(|event| json!([event["source"], event["seq"]])).collect();
    let first = "aep://first/agent/codex";
    assert_eq!(events, [json!([first, 0]), json!([first, 1]), json!(["aep://localhost/aep-relay", 7])]);
    assert_eq!(setup.published_events()[2]["cause"], "start");
}

#[test]
fn a_question_and_a_call_in_the_state_of_version_0_4_0_are_closed_after_an_upgrade() {
    let setup = HookFixture::new("codex");
    setup.run_hook(&hook_input("SessionStart", json!({"source": "startup"})), &[]);
    let state = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).unwrap().next().unwrap().unwrap();
    let released = json!({
        "epoch": 0, "next_seq": 7, "source": "aep://desk/agent/codex", "has_ended": false, "is_handed_over": false,
        "run": {"id": "turn", "event": "start", "subagent": "", "transcript": null}, "subagent_runs": [],
        "calls": [{"id": "call", "event": "requested", "tool": "Bash", "digest": ""}], "monitored": null,
        "questions": [{
            "id": "question", "stage": "InTerminal", "topic": "Bash", "subagent": "", "asked_ms": 1, "expires_ms": 1,
            "answer": null, "reason": "",
            "event": {
                "kind": "attention.requested", "capture": "redacted", "run": "turn", "subject": null,
                "cause": "requested", "data": ""
            }
        }]
    });
    fs::write(state.path(), released.to_string()).unwrap();
    setup.run_hook(
        &hook_input("PostToolUse", json!({"tool_name": "Bash", "tool_use_id": "call", "tool_response": ""})),
        &[],
    );
    setup.run_hook(&hook_input("Stop", json!({})), &[]);
    let summary = |event: &Value| json!([event["seq"], event["type"], event["cause"]]);
    let events: Vec<Value> = setup.published_events().iter().skip(1).map(summary).collect();
    let expected = [
        json!([7, "attention.resolved", "question"]),
        json!([8, "tool.completed", "requested"]),
        json!([9, "run.finished", "start"]),
    ];
    assert_eq!(events, expected);
}
