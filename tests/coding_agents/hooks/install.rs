//! `hook install` and `hook uninstall`, in temporary home directories.

use std::os::unix::fs::{PermissionsExt, symlink};

use super::*;

const URL: &str = "--url=unix:/nonexistent/relay.sock";

#[track_caller]
fn run_hook_subcommand(home: &TempHome, arguments: &[&str]) -> String {
    let output = home.aep_relay_command(&[&["hook"], arguments].concat()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn installing_keeps_other_settings_and_can_be_repeated_and_undone() {
    let own = r#"{"matcher":"Bash","hooks":[{"type":"command","command":"lint && aep-relay hook claude-code"}]}"#;
    for original in [
        "{}\n".to_owned(),
        "{\r\n\t\"z\": 1.50,\r\n\t\"a\": \"\\u00e9\"\r\n}".to_owned(),
        format!(" {{\"hooks\": {{\"PreToolUse\": [{own}], \"Other\": []}}, \"model\": \"m\"}}\n"),
    ] {
        let home = TempHome::new();
        let link = home.0.join(".claude/settings.json");
        let path = home.0.join("dotfile.json");
        fs::create_dir(home.0.join(".claude")).unwrap();
        fs::write(&path, &original).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        symlink(&path, &link).unwrap();
        let read = || fs::read_to_string(&path).unwrap();

        run_hook_subcommand(&home, &["install", "claude-code", URL]);
        let installed = read();
        assert!(run_hook_subcommand(&home, &["install", "claude-code", URL]).contains("were already"));
        run_hook_subcommand(&home, &["install", "claude-code", URL, "--wait=20m", "--keep-pii"]);
        let settings: Value = serde_json::from_str(&read()).unwrap();
        let [group] = settings["hooks"]["PermissionRequest"].as_array().unwrap().as_slice() else {
            panic!("{settings}")
        };
        assert!(
            group["hooks"][0]["command"].as_str().unwrap().ends_with(" --wait 20m --keep-pii || exit 1"),
            "{group}"
        );
        assert!(group["hooks"][0]["timeout"].as_u64() > Some(1200), "{group}");
        run_hook_subcommand(&home, &["install", "claude-code", URL]);
        assert_eq!(read(), installed);

        run_hook_subcommand(&home, &["uninstall", "claude-code"]);
        assert_eq!(read(), original);
        assert!(link.is_symlink() && fs::metadata(&path).unwrap().permissions().mode() & 0o777 == 0o640);
    }
}

#[test]
fn install_manages_only_plain_hook_calls_and_does_not_duplicate_wrapped_ones() {
    let home = TempHome::new();
    let path = home.0.join("settings.json");
    let ours = [
        "/old/aep-relay hook codex",
        "aep-relay hook codex --url http://127.0.0.1:8787 || true",
        r"'/a (b)/it'\''s/aep-relay' hook codex --machine 'a;b|c' || exit 1",
        "aep-relay hook codex || true # Ada's; keep it",
    ];
    let wrappers = [
        "aep-relay hook codex --url http://127.0.0.1:8787 2>>log",
        "aep-relay hook codex --keep-pii; ./policy",
        "aep-relay hook codex | tee log",
        "aep-relay hook codex || ./alert",
        "./policy&&aep-relay hook codex",
        "'/my policy' && '/my tools/aep-relay' hook codex",
        "env A=1 aep-relay hook codex",
        "sh -c 'aep-relay hook codex'",
        "./policy # Ada's\naep-relay hook codex",
        r"echo ' #' a#b $# c\ #d && aep-relay hook codex",
    ];
    let unrelated = [
        "/bin/logged-aep-relay hook codex",
        "aep-relay pub --type run.finished",
        "lint",
        "true # aep-relay hook codex --keep-pii",
        "true;#x; aep-relay hook codex",
        "# aep-relay hook codex\nlint",
    ];
    for command in [&ours[..], &wrappers, &unrelated].concat() {
        let original = json!({"hooks": {"Stop": [{"hooks": [{"type": "command", "command": command}]}]}}).to_string();
        fs::write(&path, &original).unwrap();
        let printed = run_hook_subcommand(&home, &["install", "codex", URL, "--no-check", "--settings=settings.json"]);
        let settings: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let groups = settings["hooks"]["Stop"].as_array().unwrap();
        assert_eq!(groups.len(), if unrelated.contains(&command) { 2 } else { 1 }, "{command}");
        assert_eq!(printed.contains("run aep-relay for Stop"), wrappers.contains(&command), "{command}");
        run_hook_subcommand(&home, &["uninstall", "codex", "--settings=settings.json"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), if ours.contains(&command) { "{}" } else { &original });
    }
}

#[test]
fn comments_between_any_two_tokens_survive_installing_and_uninstalling() {
    let home = TempHome::new();
    let path = home.0.join("settings.json");
    let change = |verb: &[&str]| {
        run_hook_subcommand(&home, &[verb, &["qwen-code", "--settings=settings.json"]].concat());
        fs::read_to_string(&path).unwrap()
    };
    let install = || change(&["install", "--no-check", URL]);
    let options =
        jsonc_parser::ParseOptions { allow_trailing_commas: false, allow_missing_commas: false, ..<_>::default() };
    let parse = |text: &str| format!("{:?}", jsonc_parser::parse_to_value(text, &options).unwrap().map(to_json_value));
    let comments = |text: &str| text.split("note").skip(1).map(|rest| rest[..4].to_owned()).collect::<Vec<_>>();
    let own = r#"{ "url" : "http://x/*y*/" , "hooks" : { "Stop" : [ { "hooks" : [ { "command" : "lint" } ] } ] } }"#;
    for plain in ["{ }", own] {
        fs::write(&path, plain).unwrap();
        // Comments also stand within our own handlers, and within the containers that are removed with them.
        let installed = install();
        for (source, styles) in [plain, &installed].into_iter().flat_map(|source| {
            [&[" // noteN é \"}\n"][..], &["/* noteN */"], &[" // noteN\r\n", "/* noteN\n*/", ""]]
                .map(|styles| (source, styles))
        }) {
            let mut scanner = jsonc_parser::Scanner::new(source, &<_>::default());
            let mut commented = String::new();
            let mut number = 1000;
            while scanner.scan().unwrap().is_some() {
                commented += &source[scanner.token_start()..scanner.token_end()];
                commented += &styles[number % styles.len()].replace('N', &number.to_string());
                number += 1;
            }
            fs::write(&path, &commented).unwrap();
            for (text, expected) in [(install(), installed.as_str()), (change(&["uninstall"]), plain)] {
                assert_eq!(parse(&text), parse(expected), "{text}");
                assert_eq!(comments(&text), comments(&commented), "{text}");
            }
        }
    }
}

/// Converts a parsed settings file to a value that can be compared.
fn to_json_value(value: jsonc_parser::JsonValue<'_>) -> Value {
    match value {
        jsonc_parser::JsonValue::Object(object) => {
            object.into_iter().map(|(name, value)| (name, to_json_value(value))).collect()
        }
        jsonc_parser::JsonValue::Array(array) => array.into_iter().map(to_json_value).collect(),
        scalar => format!("{scalar:?}").into(),
    }
}

#[test]
fn a_settings_file_that_is_not_understood_is_left_alone() {
    let home = TempHome::new();
    assert!(run_hook_subcommand(&home, &["uninstall", "codex"]).contains("no aep-relay hooks"));
    for text in ["{ // comment\n}", "[]", r#"{"hooks":[]}"#, r#"{"hooks":{"Stop":{}}}"#] {
        fs::write(home.0.join("hooks.json"), text).unwrap();
        let output =
            home.aep_relay_command(&["hook", "install", "codex", URL, "--settings=hooks.json"]).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert_eq!(fs::read_to_string(home.0.join("hooks.json")).unwrap(), text);
    }
    assert_eq!(fs::read_dir(&home.0).unwrap().count(), 1, "no other file is created");
}

#[test]
fn the_installed_command_publishes_with_a_token_that_stays_in_its_own_file() {
    let HookFixture { home, relay, .. } = &HookFixture::new("codex");
    let port = relay.address().port().to_string();
    let mut install = home.aep_relay_command(&["hook", "install", "codex", "--port", &port, PATIENT]);
    let output = install.env("AEP_TOKEN", TOKEN).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let settings = fs::read_to_string(home.0.join(".codex/hooks.json")).unwrap();
    assert!(printed.contains("trust the hooks") && !printed.contains(TOKEN) && !settings.contains(TOKEN), "{printed}");
    let mode = fs::metadata(home.0.join(".config/aep-relay/codex.token")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let settings: Value = serde_json::from_str(&settings).unwrap();
    let line = settings["hooks"]["Stop"][0]["hooks"][0]["command"].as_str().unwrap();
    let mut shell = home.command_in_home("/bin/sh");
    shell.args(["-c", line]).current_dir("/");
    assert_eq!(
        HookProcess::start(&mut shell, &hook_input("Stop", json!({})).to_string()).wait_for_stdout_and_stderr(),
        ["", ""]
    );
    assert_eq!(Sse::replay(relay, &[("from", "all")])[0].json()["type"], "run.finished");
}
