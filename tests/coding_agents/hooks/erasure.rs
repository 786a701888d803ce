//! `erase` also removes what the hooks on its machine would publish of a session again.

use super::*;
use crate::setup::{expect_failure, expect_success};

const PROMPT: &str = "PRIVATE: merge with the other company";
const FLAGS: [&str; 2] = ["--capture=redacted", "--session-prefix=org/"];
const SELECTIONS: [&str; 2] = ["org/s", "--prefix=org/"];

fn prompt_input() -> Value {
    hook_input("UserPromptSubmit", json!({"prompt": PROMPT}))
}

impl HookFixture {
    pub(super) fn erase_command(&self, host: &str, selection: &str) -> Command {
        let mut erase =
            self.home.aep_relay_command(&["erase", selection, &format!("--url=http://{host}:{}", self.port)]);
        erase.env("AEP_TOKEN", TOKEN);
        erase
    }

    /// Ends the turn, and returns how many of the relay's events then have the prompt.
    fn count_prompts_after_stop(&self, flags: &[&str]) -> usize {
        self.run_hook(&hook_input("Stop", json!({"last_assistant_message": "Done"})), flags);
        assert_eq!(self.event_types().last().unwrap(), "run.finished");
        self.published_events().iter().filter(|event| event.to_string().contains("PRIVATE")).count()
    }

    /// Makes the state look like one from an earlier release, which lacks the session's name.
    fn remove_name_from_state(&self) {
        for file in fs::read_dir(self.home.0.join(".local/state/aep-relay/hooks")).unwrap() {
            let path = file.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "json") {
                fs::write(&path, fs::read_to_string(&path).unwrap().replace(r#""session":"org/s","#, "")).unwrap();
            }
        }
    }

    /// Submits the prompt while the relay is down, so that it waits in the backlog.
    fn submit_prompt_during_outage(&mut self) {
        self.relay.kill();
        self.start_hook(&prompt_input(), &FLAGS).expect_no_decision("unsent events are kept");
        self.restart_relay(|_| {});
    }
}

#[test]
fn the_end_of_a_turn_does_not_repeat_an_erased_prompt() {
    for (selection, host) in SELECTIONS.into_iter().flat_map(|one| [(one, "127.0.0.1"), (one, "localhost")]) {
        let setup = HookFixture::new("claude-code");
        setup.run_hook(&prompt_input(), &FLAGS);
        setup.remove_name_from_state();

        assert_eq!(expect_success(setup.erase_command(host, selection).output().unwrap()), "erased org/s\n");
        assert_eq!(setup.count_prompts_after_stop(&FLAGS), 0, "{selection} {host}");
        assert_eq!(setup.published_events()[0]["seq"], 1, "a position is never used twice");
    }
}

#[test]
fn the_task_and_the_unsent_events_go_even_if_the_relay_lacks_the_session() {
    for selection in SELECTIONS {
        let mut setup = HookFixture::new("claude-code");
        setup.submit_prompt_during_outage();
        setup.remove_name_from_state();

        expect_success(setup.erase_command("127.0.0.1", selection).output().unwrap());
        assert_eq!(setup.backlog_path(), None);
        expect_failure(setup.erase_command("127.0.0.1", "org/s").output().unwrap(), "no events of the session");
        assert_eq!(setup.count_prompts_after_stop(&FLAGS), 0, "{selection}");
    }
}

#[test]
fn the_task_and_the_unsent_events_stay_for_another_session_or_relay_and_after_a_refusal() {
    let mut setup = HookFixture::new("claude-code");
    setup.submit_prompt_during_outage();
    let other = HookFixture::new("claude-code");

    for selection in SELECTIONS {
        other.run_hook(&prompt_input(), &FLAGS);
        expect_success(other.erase_command("127.0.0.1", selection).env("HOME", &setup.home.0).output().unwrap());
        expect_failure(setup.erase_command("127.0.0.1", selection).env("AEP_TOKEN", "wrong").output().unwrap(), "401");
    }
    expect_failure(setup.erase_command("127.0.0.1", "org/").output().unwrap(), "no events of the session");
    expect_success(setup.erase_command("127.0.0.1", "--prefix=org/s/").output().unwrap());

    assert_eq!(setup.count_prompts_after_stop(&FLAGS), 2);
}

#[test]
#[ignore = "needs root"]
fn the_files_of_another_users_hooks_are_not_rewritten() {
    let mut setup = HookFixture::new("claude-code");
    setup.submit_prompt_during_outage();
    std::os::unix::fs::chown(setup.home.0.join(".local/state/aep-relay"), Some(65_534), None).unwrap();

    let output = setup.erase_command("127.0.0.1", "--prefix=org/").output().unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("another user"), "{output:?}");
    assert!(setup.backlog_path().is_some());
}

#[test]
fn a_question_of_an_erased_session_moves_to_the_terminal() {
    let setup = HookFixture::new("claude-code");
    let (hook, _) = setup.ask_question(&permission_request_input("echo PRIVATE"), &FLAGS);

    expect_success(setup.erase_command("127.0.0.1", "org/s").output().unwrap());
    hook.expect_no_decision("the session was erased");
    assert_eq!(setup.count_prompts_after_stop(&FLAGS), 0);
}
