//! Planted secrets in an open session of the real Qwen Code, after its installation has changed.

use super::*;

pub const PLANTED: &str = "PLANTED4711";

impl TerminalAgent {
    /// Installs the hooks again, with [`AWAY`] and these further `flags`.
    pub fn reinstall_hooks(&self, agent: &str, flags: &[&str]) {
        let url = format!("--url=http://{}", self.relay.address());
        let mut install = self.home.aep_relay_command(&["hook", "install", agent, &url, PATIENT]);
        assert!(install.args(AWAY).args(flags).env("AEP_TOKEN", TOKEN).output().unwrap().status.success());
    }

    /// Removes the hooks while a `question` is open, and allows it through the relay.
    pub fn uninstall_and_allow(&mut self, agent: &str, question: &Value) {
        assert!(self.home.aep_relay_command(&["hook", "uninstall", agent]).output().unwrap().status.success());
        self.choose_option(question, "allow");

        assert_eq!(self.next_event_of_type("attention.resolved")["data"]["resolution"], "dismissed");
        assert_eq!(self.next_event_of_type("error.raised")["data"]["code"], "hook-disconnected");
    }

    /// Asserts that no event has the secret, and that only warnings and ends have followed the removal.
    pub fn expect_nothing_revealed(&self) {
        let events: Vec<Value> = Sse::replay(&self.relay, &[("from", "all")]).iter().map(Message::json).collect();
        assert!(!json!(events).to_string().contains(PLANTED), "{events:?}");

        let own = events.iter().filter(|event| event["seq"].is_u64());
        for event in own.skip_while(|event| event["data"]["code"] != "hook-disconnected") {
            assert!(event["data"]["code"] == "hook-disconnected" || event["type"] == "session.ended", "{event}");
        }
    }
}

#[test]
#[ignore = "needs a coding agent"]
fn an_open_session_of_the_real_qwen_code_follows_a_changed_installation() {
    run_in_network_namespace(|| check_planted_secrets(&[]));
}

#[test]
#[ignore = "needs a coding agent"]
fn an_open_session_of_the_real_qwen_code_that_sends_in_the_background_follows_a_changed_installation() {
    run_in_network_namespace(|| check_planted_secrets(&["--send-in-background"]));
}

fn check_planted_secrets(flags: &[&str]) {
    let (model, settings, program) = prepare_qwen_code("default");
    let line = format!("DEPLOY_PIN={PLANTED} {program} -i go");
    let mut agent = TerminalAgent::start("qwen-code", &[AWAY, flags].concat(), &line, |home| {
        add_agent_settings(home, ".qwen", settings);
    });
    agent.next_event_of_type("run.started");
    let ask = |agent: &mut TerminalAgent, file: &str| {
        agent.simulate_absent_user();
        model.queue_reply(qwen_shell_command_reply(&format!("echo {PLANTED} | tee {file}")));
        agent.send_hold_for_next_question()
    };

    agent.reinstall_hooks("qwen-code", &[flags, &["--secret-env=DEPLOY_PIN"]].concat());
    let question = ask(&mut agent, "masked.txt");
    assert!(question["data"]["prompt"].as_str().unwrap().contains("echo [REDACTED:secret]"), "{question}");
    agent.choose_option(&question, "allow");
    agent.next_event_of_type("tool.completed");

    agent.reinstall_hooks("qwen-code", &[flags, &["--capture=metadata"]].concat());
    model.queue_reply(qwen_reply(&json!({"content": format!("{PLANTED} first end")}), "stop"));
    assert_eq!(agent.next_event_of_type("run.finished")["capture"], "metadata");
    type_line(&mut agent, &format!("{PLANTED} second prompt"));
    agent.next_event_of_type("run.started");

    let question = ask(&mut agent, "removed.txt");
    agent.uninstall_and_allow("qwen-code", &question);
    agent.wait_for_terminal_text("Allow execution");
    assert!(!agent.project.join("removed.txt").exists());
    agent.press_enter_until_file_exists("removed.txt");
    model.queue_reply(qwen_reply(&json!({"content": format!("{PLANTED} secondend")}), "stop"));
    agent.wait_for_terminal_text("secondend");

    // The new session still has the old commands.
    let shown = agent.terminal_output().len();
    type_line(&mut agent, "/clear");
    let first_session = &question["session"];
    assert_eq!(&agent.next_event_of_type("session.ended")["session"], first_session);
    assert_ne!(&agent.next_event_of_type("error.raised")["session"], first_session);
    // Qwen Code loses keys until it has drawn the new session, and then replaced the footer with its status line.
    wait_for_new_output(&agent, shown, "? for shortcuts");
    wait_for_new_output(&agent, agent.terminal_output().rfind("? for shortcuts").unwrap(), "git:(main)");
    type_line(&mut agent, &format!("{PLANTED} third prompt"));
    model.queue_reply(qwen_reply(&json!({"content": format!("{PLANTED} thirdend")}), "stop"));
    agent.wait_for_terminal_text("thirdend");

    agent.close_terminal();
    agent.next_event_of_type("session.ended");
    agent.expect_nothing_revealed();
}

/// Types a line. Qwen Code would take Enter for a part of the text if both arrived at once.
fn type_line(agent: &mut TerminalAgent, text: &str) {
    let shown = agent.terminal_output().len();
    agent.press_keys(text);

    wait_for_new_output(agent, shown, text.rsplit([' ', '/']).next().unwrap());
    agent.press_keys("\r");
}

/// Waits until `text` follows the first `shown` bytes of the terminal's output.
fn wait_for_new_output(agent: &TerminalAgent, shown: usize, text: &str) {
    wait_until(text, || agent.terminal_output().rfind(text).is_some_and(|start| start >= shown));
}
