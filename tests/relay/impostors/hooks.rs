//! The hooks' backlog, and the token check of `hook install`.

use serde_json::json;

use super::*;

pub(super) const KEPT: &str = "unsent events are kept";

/// Runs a hook of the session `s` that publishes one event, and returns what it has printed.
pub(super) fn run_tool_hook(scene: &Scene, address: SocketAddr, number: usize) -> String {
    let input = json!({"hook_event_name": "PreToolUse", "session_id": "s", "tool_name": "Bash", "tool_use_id": number.to_string()});
    scene.start_against(address, &format!("hook codex --url=URL {PATIENT}"), &input.to_string()).expect_exit(0)
}

#[test]
fn hooks_keep_their_events_until_the_relay_itself_confirms_them() {
    let scene = Scene::new();
    let impostors: Vec<_> = SUCCESSES.iter().chain(&REFUSALS).filter(|impostor| impostor.status != 413).collect();

    for (number, impostor) in impostors.iter().enumerate() {
        scene.intercept_all(**impostor);

        let output = run_tool_hook(&scene, scene.proxy.address, number);
        impostor.assert_is_named_in(&output);
        assert!(output.contains(KEPT), "{output}");
    }

    scene.forward_all();
    assert_eq!(run_tool_hook(&scene, scene.proxy.address, impostors.len()), "");

    let numbers: Vec<_> = scene.published_events().iter().map(|event| event["seq"].as_u64().unwrap()).collect();
    assert_eq!(numbers, Vec::from_iter(0..=impostors.len() as u64));
}

#[test]
fn a_sessions_last_event_is_sent_in_the_background_although_a_proxy_answers_the_health_check() {
    let scene = Scene::new();
    scene.intercept_all(EMPTY_200);

    let input = json!({"hook_event_name": "SessionEnd", "session_id": "s"}).to_string();
    let output = scene.start(&format!("hook codex --url=URL {PATIENT}"), &input).expect_exit(0);
    assert!(output.contains(KEPT), "{output}");

    scene.intercept(EMPTY_200, |request| request.starts_with("GET"));
    wait_until("the event is sent", || scene.published_events().iter().any(|event| event["type"] == "session.ended"));
}

#[test]
fn an_event_that_a_proxy_refuses_is_dropped_without_blaming_the_relay() {
    for status in [403, 413] {
        let scene = Scene::new();
        let impostor = Impostor { status, ..FIREWALL_403 };
        scene.intercept(impostor, |request| request.contains("\"data\"") && request.contains("\"tool.requested\""));

        let output = run_tool_hook(&scene, scene.proxy.address, 0);
        impostor.assert_is_named_in(&output);
        assert!(output.contains("dropped one tool.requested event"), "{output}");
    }
}

#[test]
fn install_does_not_blame_the_token_for_another_servers_response() {
    let scene = Scene::new();
    let install = format!("hook install codex --url=URL {PATIENT}");
    let first_line = |output: String| output.lines().next().unwrap().replace("the token was not checked", "");

    for impostor in SUCCESSES[..2].iter().chain(&REFUSALS) {
        scene.intercept_all(*impostor);

        let status = i32::from(matches!(impostor.status, 401 | 403));
        impostor.assert_is_named_in(&first_line(scene.start(&install, "").expect_exit(status)));
    }

    scene.intercept(FIREWALL_403, |request| request.contains("tool.requested"));
    FIREWALL_403.assert_is_named_in(&first_line(scene.start(&install, "").expect_exit(0)));

    // Without a given token, nothing stops the installation.
    scene.intercept_all(FIREWALL_403);
    let mut command = scene.home.command_in_home(Relay::binary_path());
    command.args(install.replace("URL", &format!("http://{}", scene.proxy.address)).split(' '));
    FIREWALL_403.assert_is_named_in(&first_line(Run::start(command, "").expect_exit(0)));
}
