//! Where `hook`, `dlq` and the operator commands send the token of `setup`.

use std::sync::mpsc;

use super::*;
use crate::support::proxy::{Proxy, read_http_request};

/// Runs a hook without a token, for a prompt that contains the token of `setup`.
fn run_hook(machine: &Machine, url: &str) -> Output {
    let prompt = format!("use {}", machine.read_token_file());
    let input = serde_json::json!({"hook_event_name": "UserPromptSubmit", "session_id": "s", "prompt": prompt});
    let path = machine.home.0.join("input.json");
    fs::write(&path, input.to_string()).unwrap();

    let mut hook = machine.home.aep_relay_command(&["hook", "claude-code", PATIENT, "--capture=full", "--url", url]);
    hook.stdin(fs::File::open(path).unwrap()).output().unwrap()
}

fn start_relay_on_port_of_setup(machine: &Machine, token: &str) -> Relay {
    Relay::start(|options| {
        options.env("AEP_PORT", machine.address.port()).env("AEP_TOKEN", token);
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", scratch_path("data").display());
    })
}

#[test]
fn hook_and_dlq_use_the_token_of_setup_and_the_hook_masks_it() {
    let machine = Machine::new();
    machine.run_setup(&[]);
    let token = machine.read_token_file();
    let _relay = start_relay_on_port_of_setup(&machine, &token);
    let url = format!("http://{}", machine.address);

    expect_success(machine.run_aep_relay(&["dlq", "list", "--url", &url]));

    run_hook(&machine, &url);
    let events = expect_success(machine.run_aep_relay(&["tail", "--no-follow", "--url", &url]));
    assert!(events.contains("use ") && !events.contains(&token), "{events}");
}

#[test]
fn a_hook_still_publishes_to_a_relay_without_a_token_on_the_port_of_setup() {
    let machine = Machine::new();
    machine.run_setup(&[]);
    let _relay = start_relay_on_port_of_setup(&machine, "");
    let url = format!("http://{}", machine.address);

    run_hook(&machine, &url);
    assert!(expect_success(machine.run_aep_relay(&["tail", "--no-follow", "--url", &url])).contains("run.started"));
}

#[test]
fn the_token_of_setup_is_not_sent_to_another_address_or_as_an_admin_token() {
    let (sender, requests) = mpsc::channel();
    let server = Proxy::with_handler(move |mut client| {
        sender.send(read_http_request(&mut client.reader)?).unwrap();
        client.respond_and_close("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    });
    let address = server.keep_running_until_exit();
    let expect_no_token = |output: Output| {
        let sent = requests.try_iter().collect::<String>().to_lowercase();
        assert!(sent.contains("host:") && !sent.contains("authorization:"), "{sent}: {output:?}");
    };

    let machine = Machine::new();
    machine.run_setup(&[]);
    let url = format!("http://{address}");
    expect_no_token(run_hook(&machine, &url));
    expect_no_token(machine.run_aep_relay(&["dlq", "list", "--url", &url]));

    let choices_path = ".config/aep-relay/setup.json";
    let mut choices: Value = serde_json::from_str(&machine.read_home_file(choices_path)).unwrap();
    choices["port"] = address.port().into();
    fs::write(machine.home.0.join(choices_path), choices.to_string()).unwrap();
    let localhost = format!("http://localhost:{}", address.port());
    expect_no_token(run_hook(&machine, &localhost));
    expect_no_token(machine.run_aep_relay(&["dlq", "list", "--url", &localhost]));
    expect_no_token(machine.run_aep_relay(&["connections", "--admin-url", &url]));
}
