//! A repeated `hook install` keeps the relay, the token file and the flags that restrict the hooks.

use std::process::Output;

use super::*;
use crate::setup::{expect_failure, expect_success};

const SETTINGS: &str = ".codex/hooks.json";

/// A user's home directory, with the files `a.token`, `b.token` and `ca.pem`.
struct User(TempHome);

impl User {
    fn new() -> Self {
        let home = TempHome::new();
        for name in ["a.token", "b.token"] {
            fs::write(home.0.join(name), name).unwrap();
        }
        fs::write(home.0.join("ca.pem"), include_str!("../../../src/auth/tests/pem/ca.pem")).unwrap();
        Self(home)
    }

    /// Runs `hook install codex` with these flags. A word such as `AEP_TOKEN=x` sets a variable.
    fn try_install(&self, words: &str) -> Output {
        let (variables, flags): (Vec<_>, Vec<_>) = words.split_whitespace().partition(|word| word.starts_with("AEP_"));
        let mut install = self.0.aep_relay_command(&["hook", "install", "codex", "--no-check"]);
        install.args(flags).envs(variables.iter().filter_map(|word| word.split_once('='))).output().unwrap()
    }

    #[track_caller]
    fn install(&self, words: &str) {
        expect_success(self.try_install(words));
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.0.join(path)).unwrap()
    }

    fn edit_settings(&self, edit: impl FnOnce(String) -> String) {
        fs::write(self.0.0.join(SETTINGS), edit(self.read(SETTINGS))).unwrap();
    }

    /// Returns a hook's flags, with the paths relative to the home directory.
    fn flags(&self, hook: &str) -> String {
        let settings: Value = serde_json::from_str(&self.read(SETTINGS)).unwrap();
        let line = settings["hooks"][hook][0]["hooks"][0]["command"].as_str().unwrap();
        let mut flags = line.split_once(" hook codex ").unwrap().1.replace('\'', "").replace(" || exit 1", "");
        for home in [self.0.0.canonicalize().unwrap(), self.0.0.clone()] {
            flags = flags.replace(&format!("{}/", home.display()), "");
        }
        flags
    }

    /// Returns the token that the hooks send.
    fn token(&self) -> String {
        self.read(self.flags("Stop").split(' ').nth(3).unwrap()).trim().to_owned()
    }
}

#[test]
fn restricting_flags_stay_until_they_are_given_again_or_removed() {
    const ALL: &str = "--tls-ca ca.pem --session-prefix p- --machine m --capture metadata --secret-env A";

    for (first, second, expected) in [
        (ALL, "", ALL),
        (
            ALL,
            "--remove-hook-flags=--tls-ca --remove-hook-flags=--capture",
            "--session-prefix p- --machine m --secret-env A",
        ),
        ("--capture metadata --secret-env A", "--wait 5m", "--capture metadata --wait 5m --secret-env A"),
        ("--capture none", "", "--capture none"),
        ("--capture none", "--capture full", "--capture full"),
        ("--capture redacted", "", ""),
        ("--capture redacted --tool-output", "--capture redacted", "--capture redacted"),
        ("--capture full --keep-pii --allow-cancel --wait 9s --interactive-only", "", ""),
        ("--machine m --session-prefix=-p", "--machine n", "--session-prefix=-p --machine n"),
        ("--secret-env A,B", "--secret-env A,B", "--secret-env A,B"),
        ("--secret-env A", "--secret-env B", "--secret-env B --secret-env A"),
        ("--secret-env A,B", "--remove-hook-flags=--secret-env=A", "--secret-env B"),
        ("--secret-env A,B", "--remove-hook-flags=--secret-env --secret-env C", "--secret-env C"),
    ] {
        let user = User::new();
        user.install(&format!("--url unix:/a --token-file a.token {first}"));
        user.install(second);
        assert_eq!(user.flags("Stop"), format!("--url unix:/a --token-file a.token {expected}").trim(), "{second}");

        expect_success(user.0.aep_relay_command(&["hook", "uninstall", "codex"]).output().unwrap());
        user.install("");
        assert_eq!(user.flags("Stop"), "--url http://127.0.0.1:8787 --token-file .config/aep-relay/token");
    }
}

#[test]
fn each_hook_keeps_its_own_limits_and_a_restored_one_gets_those_of_all() {
    let user = User::new();
    user.install("--url unix:/a --token-file a.token --capture redacted");
    user.edit_settings(|text| {
        let mut settings: Value = serde_json::from_str(&text).unwrap();
        settings["hooks"].as_object_mut().unwrap().remove("Stop");
        settings["hooks"]["PostToolUse"][0]["hooks"][0]["command"] =
            "aep-relay hook codex --url=unix:/a --capture=none --tls-ca ~/ca.pem".into();
        settings.to_string()
    });

    user.install("--wait 9s");
    for (hook, flags) in [
        ("SessionStart", "--wait 9s"),
        ("PostToolUse", "--tls-ca ca.pem --capture none --wait 9s"),
        ("Stop", "--capture none --wait 9s"),
    ] {
        assert_eq!(user.flags(hook), format!("--url unix:/a --token-file a.token {flags}"));
    }
}

#[test]
fn a_token_stays_with_its_relay_and_never_follows_the_hooks_to_another() {
    for first in ["--token-file a.token", "AEP_TOKEN=first", ""] {
        for (second, token) in [
            ("", Some("kept")),
            ("--url unix:/a", Some("kept")),
            ("AEP_URL=unix:/a", Some("kept")),
            ("AEP_TOKEN=second", Some("second")),
            ("--token-file b.token", Some("b.token")),
            ("--url unix:/b", None),
            ("--listen unix:/b", None),
            ("--remove-hook-flags=--url", None),
            ("--url unix:/b AEP_TOKEN=second", Some("second")),
        ] {
            let user = User::new();
            user.install(&format!("--url unix:/a {first}"));
            let (old_flags, old_token) = (user.flags("Stop"), user.token());

            user.install(second);
            match token {
                Some("kept") => assert_eq!(user.flags("Stop"), old_flags),
                Some(token) => assert_eq!(user.token(), token),
                None => assert_ne!(user.token(), old_token, "{first} {second}"),
            }
            // Open sessions still send the old file's token to the old relay.
            if !user.flags("Stop").starts_with("--url unix:/a ") {
                assert_eq!(user.read(old_flags.split(' ').nth(3).unwrap()).trim(), old_token, "{first} {second}");
            }

            let settings = user.read(SETTINGS);
            user.install(second);
            assert_eq!(user.read(SETTINGS), settings, "{first} {second}");
        }
    }
}

#[test]
fn loopback_spellings_of_one_port_are_one_relay() {
    for first in ["--token-file a.token", "AEP_TOKEN=first"] {
        for (second, url, keeps_token) in [
            ("--url http://localhost:9", "http://127.0.0.1:9", true),
            ("--url http://LocalHost:9/", "http://127.0.0.1:9", true),
            ("--url http://[::1]:9", "http://127.0.0.1:9", true),
            ("AEP_URL=http://localhost:9", "http://127.0.0.1:9", true),
            ("--url http://localhost:9 --remove-hook-flags=--url", "http://localhost:9", true),
            ("--url http://localhost:90", "http://localhost:90", false),
            ("--url http://localhost:9/other", "http://localhost:9/other", false),
            ("--url https://localhost:9", "https://localhost:9", false),
            ("--url http://127.0.0.10:9", "http://127.0.0.10:9", false),
            ("--url http://localhost.example:9", "http://localhost.example:9", false),
        ] {
            let user = User::new();
            user.install(&format!("--url http://127.0.0.1:9 {first}"));
            let old_token = user.token();

            user.install(second);
            assert!(user.flags("Stop").starts_with(&format!("--url {url} ")), "{second}: {}", user.flags("Stop"));
            assert_eq!(user.token() == old_token, keeps_token, "{first} {second}");
        }
    }
}

#[test]
fn with_https_the_given_loopback_spelling_replaces_the_installed_one() {
    let user = User::new();
    let port = free_address().port();
    user.install(&format!("--url https://127.0.0.1:{port} --token-file a.token"));
    let token = user.token();

    let mut install = user.0.aep_relay_command(&["hook", "install", "codex", PATIENT]);
    expect_failure(install.env("AEP_URL", format!("https://localhost:{port}")).output().unwrap(), "--url");

    user.install(&format!("--url https://localhost:{port}"));
    assert!(user.flags("Stop").starts_with(&format!("--url https://localhost:{port} ")), "{}", user.flags("Stop"));
    assert_eq!(user.token(), token);
}

#[test]
fn a_refused_token_replaces_only_hooks_that_are_refused_too() {
    let user = User::new();
    let [own, other] = ["a.token", "other"].map(|token| Relay::start(|options| _ = options.token(token)));
    let install = |flag: &str| user.0.aep_relay_command(&["hook", "install", "codex", PATIENT, flag]).output().unwrap();
    let move_away = format!("--url=http://{}", other.address());
    user.install(&format!("--url http://{} --token-file a.token", own.address()));

    let alias = expect_success(install(&format!("--url=http://localhost:{}", own.address().port())));
    assert!(alias.contains("the same relay") && alias.contains("lets the token publish"), "{alias}");
    let settings = user.read(SETTINGS);
    for flag in [&move_away, "--remove-hook-flags=--token-file"] {
        expect_failure(install(flag), "The installed hooks stay as they are");
        assert_eq!((user.read(SETTINGS), user.token()), (settings.clone(), "a.token".to_owned()));
    }

    fs::write(user.0.0.join("a.token"), "revoked").unwrap();
    for flag in ["--capture=none", &move_away] {
        assert!(install(flag).status.success(), "{flag}");
    }
    assert!(user.flags("Stop").contains(&other.address().to_string()));
}

#[test]
fn the_token_of_setup_is_installed_only_for_its_relay() {
    let user = User::new();
    let port = format!("--port={}", free_address().port());
    expect_success(user.0.aep_relay_command(&["setup", "--agent=qwen-code", &port]).output().unwrap());
    let token = user.read(".config/aep-relay/token");

    user.install("--url unix:/a");
    assert_ne!(user.token(), token.trim());
    user.install(&port);
    assert_eq!(user.token(), token.trim());
}

#[test]
fn only_a_flag_moves_the_hooks_to_another_relay() {
    let user = User::new();
    fs::write(user.0.0.join("relay.toml"), "port = 8787").unwrap();
    user.install("AEP_URL=unix:/a");
    let settings = user.read(SETTINGS);

    for (edited_url, words) in [
        ("--url unix:/a", "AEP_URL=unix:/b AEP_TOKEN=for-b"),
        ("--url unix:/a", "AEP_CONFIG=relay.toml"),
        ("--url unix:/b", ""),
        ("--url $RELAY", ""),
        ("--port 9", ""),
    ] {
        let edited = settings.replacen("--url unix:/a", edited_url, 1);
        user.edit_settings(|_| edited.clone());
        expect_failure(user.try_install(words), "name the relay with --url");
        assert_eq!(user.read(SETTINGS), edited);

        user.install(&format!("{words} --url unix:/c"));
        assert!(user.flags("SessionStart").starts_with("--url unix:/c "));
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_check_uses_the_installed_relay_token_and_ca() {
    let user = User::new();
    fs::copy(Certificate::ca_path(), user.0.0.join("ca.pem")).unwrap();
    let relay = Relay::start(|options| {
        options.tls(Certificate::shared_for_all_tests()).token("a.token");
    });
    user.install(&format!("--url https://{} --token-file a.token --tls-ca ca.pem", relay.address()));
    let install = || user.0.aep_relay_command(&["hook", "install", "codex", PATIENT]).output().unwrap();

    assert!(expect_success(install()).contains("lets the token publish"));
    fs::remove_file(user.0.0.join("ca.pem")).unwrap();
    expect_failure(install(), "give --tls-ca again");
}

#[test]
fn a_project_gets_the_same_command_as_the_user_so_that_the_agent_runs_it_once() {
    let [own, project] = [".qwen/settings.json", "project/.qwen/settings.json"];
    for (files, is_same) in [([own, project], true), ([project, own], true), ([own, "profile/settings.json"], false)] {
        let user = User::new();
        for file in files {
            let mut install = user.0.aep_relay_command(&["hook", "install", "qwen-code", "--no-check", "--settings"]);
            expect_success(install.arg(file).output().unwrap());
        }
        assert_eq!(user.read(files[0]) == user.read(files[1]), is_same, "{files:?}");
    }
}
