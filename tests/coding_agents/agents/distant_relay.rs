//! The real Qwen Code with a relay that is 300 ms away.

use super::*;
use crate::hooks::distant_relay::move_installed_hooks_away;

#[test]
#[ignore = "needs a coding agent"]
fn a_question_of_the_real_qwen_code_is_answered_across_a_distant_link() {
    run_in_network_namespace(|| {
        let (model, settings, program) = prepare_qwen_code("default");
        let mut agent = TerminalAgent::start("qwen-code", AWAY, &format!("{program} -i go"), |home| {
            move_installed_hooks_away(&home.0.join(".qwen/settings.json"), "");
            add_agent_settings(home, ".qwen", settings);
        });

        agent.next_event_of_type("run.started");
        agent.simulate_absent_user();
        model.queue_reply(qwen_shell_command_reply("touch allowed.txt"));
        model.queue_reply(qwen_reply(&json!({"content": "done"}), "stop"));

        let question = agent.send_hold_for_next_question();
        agent.choose_option(&question, "allow");
        agent.next_event_of_type("run.finished");
        assert!(agent.project.join("allowed.txt").exists());
    });
}
