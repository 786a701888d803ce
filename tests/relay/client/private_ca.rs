//! Every subcommand that connects to a relay, against one relay with tokens and a private CA.

use std::path::PathBuf;
use std::sync::mpsc;

use super::*;
use crate::support::proxy::{Proxy, read_http_request};

/// Where a command finds the relay's address, token and CA.
#[derive(Debug, Clone, Copy)]
enum SettingSource {
    Flags,
    Variables,
    File,
}

/// Command lines that exit with status 0, in the order in which they run.
const CLIENT_LINES: [&str; 9] = [
    "pub --type=run.started --session=s",
    "tail --no-follow",
    "tail --ws --from=all -n=1",
    "roster",
    "questions",
    "check",
    "erase s",
    "hook install codex",
    "dlq list",
];

const OPERATOR_LINES: [&str; 8] =
    ["connections", "slow", "sessions", "disconnect --kind=sse", "ready on", "log info", "reload", "drain"];

struct PrivateRelay {
    relay: Relay,
    url: String,
    admin_url: String,
    home: PathBuf,
    source: SettingSource,
}

impl PrivateRelay {
    fn start(source: SettingSource) -> Self {
        let home = scratch_directory("private-ca");
        let relay = Relay::start(|options| {
            options.tls(Certificate::shared_for_all_tests()).token("sesame");
            options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TLS", "on").env("AEP_ADMIN_TOKEN", "operator");
            options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", home.join("data").display());
        });
        wait_until("the admin listener is announced", || relay.stdout().ends_with('\n'));
        let admin = relay.stdout().trim().strip_prefix("admin on https://").unwrap().to_owned();

        let port = relay.address().port();
        let config = format!(
            "port = {port}\nadmin = '{admin}'\nadmin-tls = true\ntls-cert = 'unread.pem'\ntls-ca = 'ca.pem'\n\
             token-file = 'token'\nadmin-token-file = 'admin-token'\n"
        );
        fs::write(home.join("relay.toml"), config).unwrap();
        fs::write(home.join("token"), "sesame").unwrap();
        fs::write(home.join("admin-token"), "operator").unwrap();
        fs::copy(Certificate::ca_path(), home.join("ca.pem")).unwrap();

        Self { url: format!("https://{}", relay.address()), admin_url: format!("https://{admin}"), relay, home, source }
    }

    fn bare_command(&self, line: &str) -> Command {
        let mut command = Command::new(Relay::binary_path());
        command.env_clear().env("HOME", &self.home).current_dir(&self.home);
        command.args(line.split(' ')).stdin(Stdio::null());
        command
    }

    fn client(&self, line: &str) -> Command {
        let mut command = self.configured(line, [("url", &self.url), ("token-file", "token")]);
        if line.starts_with("dlq") {
            command.args(["--url", &self.url]);
        }
        command
    }

    fn operator(&self, line: &str) -> Command {
        self.configured(line, [("admin-url", &self.admin_url), ("admin-token-file", "admin-token")])
    }

    fn configured(&self, line: &str, settings: [(&str, &str); 2]) -> Command {
        let mut command = self.bare_command(line);
        for (name, value) in settings.into_iter().chain([("tls-ca", "ca.pem")]) {
            match self.source {
                SettingSource::Flags => command.arg(format!("--{name}={value}")),
                SettingSource::Variables => command.env(format!("AEP_{name}").to_uppercase().replace('-', "_"), value),
                SettingSource::File => command.env("AEP_CONFIG", "relay.toml"),
            };
        }
        command
    }

    /// Makes a hook ask a question, which `notify` forwards and `send` answers.
    fn ask_and_answer_question(&self) {
        let (sender, posts) = mpsc::channel();
        let webhook = Proxy::with_handler(move |mut client| {
            sender.send(read_http_request(&mut client.reader)?).unwrap();
            client.respond_and_close("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        });
        let webhook = webhook.keep_running_until_exit();
        let line = format!("notify --format=ntfy --after=0s --state=notify.json --to=http://{webhook}/topic");
        let _notify = RunningCommand::start(self.client(&line));

        let input = self.home.join("hook.json");
        let request = r#"{"hook_event_name":"PermissionRequest","session_id":"asks","tool_name":"Bash",
            "tool_input":{"command":"ls"}}"#;
        fs::write(&input, request).unwrap();
        let mut hook = self.client("hook claude-code --timeout=30s");
        hook.stdin(File::open(input).unwrap());
        let mut hook = RunningCommand::start(hook);
        posts.recv_timeout(DEADLINE).expect("notify reports the question");

        let asked = expect_stdout(&self.client("tail --no-follow --type=attention.requested").output().unwrap(), 0);
        let asked: Value = serde_json::from_str(&asked).unwrap();
        let answer = format!("send asks respond --option=allow --subject={}", asked["id"].as_str().unwrap());
        program::expect_success(&mut self.client(&answer));

        hook.wait_for_lines(1);
        assert!(hook.stdout_lines()[0].contains("allow"));
        assert_eq!(hook.wait_for_exit_code(), Some(0));
    }
}

#[track_caller]
fn expect_quiet_success(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{command:?}: {output:?}");
}

#[test]
#[ignore = "needs other programs"]
fn every_command_connects_with_flags_variables_or_a_configuration_file() {
    for source in [SettingSource::Flags, SettingSource::Variables, SettingSource::File] {
        let mut private = PrivateRelay::start(source);
        for line in CLIENT_LINES {
            expect_quiet_success(&mut private.client(line));
        }
        for verb in ["show", "redrive", "drop"] {
            let output = private.client(&format!("dlq {verb} dl_{:030}", 1)).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stderr).contains("no such dead letter"), "{output:?}");
        }
        private.ask_and_answer_question();

        RunningCommand::start(private.operator("top")).wait_for_lines(1);
        for line in OPERATOR_LINES {
            expect_quiet_success(&mut private.operator(line));
        }
        assert!(private.relay.wait_for_exit().success());
    }
}

#[test]
#[ignore = "needs other programs"]
fn without_the_ca_a_command_refuses_the_certificate_and_names_the_flag() {
    let private = PrivateRelay::start(SettingSource::Variables);
    let clients = CLIENT_LINES.into_iter().chain(["send s cancel"]).map(|line| private.client(line));
    let operators = OPERATOR_LINES.into_iter().chain(["top"]).map(|line| private.operator(line));

    for mut command in clients.chain(operators) {
        command.env_remove("AEP_TLS_CA");
        let description = format!("{command:?} names --tls-ca");
        let running = RunningCommand::start(command);
        let output = || [running.stdout_lines().concat(), running.notices.lock().unwrap().concat()].concat();
        wait_until(&description, || output().contains("--tls-ca"));
    }
}

#[test]
#[ignore = "needs other programs"]
fn dlq_is_not_hindered_by_variables_that_are_meant_for_another_relay() {
    let private = PrivateRelay::start(SettingSource::Variables);
    let other_ca = Certificate::issue(Certificate::P256, 2).cert;

    for ca in [&other_ca, Path::new("missing.pem")] {
        let dlq = |flag: &str| {
            let mut command = private.bare_command(&format!("dlq list --token-file=token {flag}"));
            command.env("AEP_URL", format!("http://{}", free_address())).env("AEP_TLS_CA", ca);
            command
        };
        expect_quiet_success(&mut dlq("--data-dir=data"));
        expect_quiet_success(dlq(&format!("--url={}", private.url)).env("SSL_CERT_FILE", "ca.pem"));
    }
}

#[test]
#[ignore = "needs other programs"]
fn dlq_trusts_only_the_ca_in_its_flag() {
    let private = PrivateRelay::start(SettingSource::Variables);
    let other_ca = Certificate::issue(Certificate::P256, 2).cert;

    for (ca, status) in [(&*other_ca, 1), (Path::new("missing.pem"), 2)] {
        let output =
            private.client("dlq list").arg("--tls-ca").arg(ca).env("SSL_CERT_FILE", "ca.pem").output().unwrap();
        expect_stdout(&output, status);
    }
}
