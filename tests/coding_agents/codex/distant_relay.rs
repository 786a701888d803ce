//! The real Codex with a relay that is 300 ms away.

use super::daemon::{final_model_reply, start_codex_with_daemon};
use super::terminal::{create_file_reply, start_codex_in_terminal_with};
use super::{CONFIG, run_in_network_namespace};
use crate::agents::{ScriptedModel, TerminalAgent};
use crate::hooks::distant_relay::move_installed_hooks_away;

#[test]
#[ignore = "needs a coding agent"]
fn a_waiting_hook_of_the_real_codex_is_answered_across_a_distant_link() {
    run_in_network_namespace(|| {
        let (mut codex, model) = start_codex_in_terminal_with(CONFIG, "exec --skip-git-repo-check go", |home| {
            move_installed_hooks_away(&home.0.join(".codex/hooks.json"), "");
        });

        allow_one_command(&mut codex, &model);
        codex.next_event_of_type("session.ended");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn the_daemon_of_the_real_codex_is_answered_across_a_distant_link_with_background_sending() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |home| {
            move_installed_hooks_away(&home.0.join(".codex/hooks.json"), "--send-in-background");
        });

        allow_one_command(&mut codex, &model);
    });
}

fn allow_one_command(codex: &mut TerminalAgent, model: &ScriptedModel) {
    codex.next_event_of_type("run.started");
    codex.simulate_absent_user();
    model.queue_reply(create_file_reply("allowed.txt"));
    model.queue_reply(final_model_reply());

    let question = codex.next_event_of_type("attention.requested");
    codex.choose_option(&question, "allow");
    codex.next_event_of_type("run.finished");
    assert!(codex.project.join("allowed.txt").exists());
}
