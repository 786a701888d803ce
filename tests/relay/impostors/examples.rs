//! The manual's Python examples.

use super::*;

fn start_example(scene: &Scene, python: &std::path::Path, line: &str) -> Run {
    start_example_on_port(scene, python, line, scene.proxy.address.port().into())
}

fn start_example_on_port(scene: &Scene, python: &std::path::Path, line: &str, port: u32) -> Run {
    let mut command = scene.home.command_in_home(python);
    let (script, arguments) = line.split_once(' ').unwrap_or((line, ""));
    command.arg(format!("{}/docs/examples/{script}", env!("CARGO_MANIFEST_DIR"))).args(arguments.split_whitespace());
    command.env("AEP_URL", format!("http://{}:{port}", scene.proxy.address.ip())).env("AEP_TOKEN", TOKEN);
    Run::start(command, "")
}

#[test]
#[ignore = "needs Python"]
fn the_examples_retry_after_another_servers_200_and_do_not_blame_the_relay_for_its_403() {
    let python = require::python_with_sdk();
    let scene = Scene::new();

    for line in ["follow.py cursor", "ask.py s test", "worker.py"] {
        for impostor in SUCCESSES[..2].iter().chain(&[CHALLENGE, CAPTCHA]) {
            scene.intercept_all(*impostor);
            start_example(&scene, &python, line).wait_for_output("retrying: ");
        }

        scene.intercept_all(FIREWALL_403);
        let output = start_example(&scene, &python, line).expect_exit(1);
        assert!(output.contains("403") && output.contains("proxy"), "{output}");
    }
}

#[test]
#[ignore = "needs Python"]
fn the_worker_repeats_a_post_that_another_server_has_answered() {
    let python = require::python_with_sdk();
    let scene = Scene::with_relay(|options| _ = options.env("AEP_SESSIONS", "on"));
    scene.intercept(EMPTY_200, |request| request.starts_with("POST"));

    let worker = start_example(&scene, &python, "worker.py");
    worker.wait_for_output("retrying: status 200 did not come from a relay");
    scene.intercept(CHALLENGE, |request| request.starts_with("POST"));
    worker.wait_for_output("retrying: status 202 did not come from a relay");

    scene.forward_all();
    wait_until("the worker subscribes", || scene.relay.get("/aep/api/subscriptions").text().contains("task.submitted"));
}

#[test]
#[ignore = "needs Python"]
fn the_worker_refuses_a_port_above_65535() {
    let scene = Scene::new();
    // Python would drop the high bits, and so reach the proxy.
    let port = u32::from(scene.proxy.address.port()) + 65536;

    let output = start_example_on_port(&scene, &require::python_with_sdk(), "worker.py", port).expect_exit(1);
    assert!(output.contains("65535"), "{output}");
}
