//! `doctor` names each broken part of a setup, with its remedy.

use std::time::SystemTime;

use super::*;
use crate::notify::Ntfy;
use crate::support::require;

#[test]
#[ignore = "needs ntfy"]
fn doctor_names_the_first_problem_from_the_hooks_to_the_notification() {
    require::program("ntfy");
    let (machine, ntfy_address) = (Machine::new(), free_address());
    let expect_problem = |explanation: &str| failed(machine.run(&["doctor"]), explanation);
    // Checks a problem that one file causes, and restores the file.
    let with_file = |path: &str, text: &str, explanation: &str| {
        let before = machine.read(path);
        fs::write(machine.home.0.join(path), text).unwrap();
        expect_problem(explanation);
        fs::write(machine.home.0.join(path), before).unwrap();
    };
    expect_problem("nothing is set up");

    let notify = format!("--notify=http://{ntfy_address}/agents");
    let printed = machine.set_up(&[&notify, &format!("--hook-flags={PATIENT}")]);
    with_file(".config/aep-relay/setup.json", "{}", "it is damaged");
    with_file(".config/aep-relay/token", "", "does not hold a token");
    for (setting, explanation) in [
        ("corse = 1", "did you mean cores"),
        ("port = 1", "setup decides that"),
        ("page = false", "without the page"),
        ("host = \"127.0.0.2\"", "the hooks connect to 127.0.0.1"),
        ("cluster-url = \"nats://127.0.0.1:1\"", "cannot be combined"),
        ("origins = \"https://other.example\"", &format!("add http://{} to origins", machine.address)),
    ] {
        with_file(".config/aep-relay/relay.toml", setting, explanation);
    }
    let link = machine.home.0.join(".config/aep-relay/libexec/aep-relay");
    fs::remove_file(&link).unwrap();
    write_script(&link, "echo aep-relay 0.0.1");
    expect_problem("start aep-relay 0.0.1, but this is");
    succeeded(machine.run(&["setup"]));
    expect_problem("Start it with");

    // The relay reloads a changed token file after a few seconds, so it gets a copy that does not change.
    let config = machine.home.0.join(".config/aep-relay");
    fs::copy(config.join("token"), config.join("first-token")).unwrap();
    let _relay = machine.start_relay(&printed.replace("aep-relay/token", "aep-relay/first-token"));
    with_file(".config/aep-relay/token", "a-new-token", "started with an older token");
    let (path, settings) = (".qwen/settings.json", machine.read(".qwen/settings.json"));
    with_file(path, "{}", "qwen-code has no hooks");
    with_file(path, &settings.replace("\"PermissionRequest\"", "\"Other\""), "lacks the hook PermissionRequest");
    with_file(path, &settings.replacen('{', "{\"disableAllHooks\": true,", 1), "Remove the setting disableAllHooks");
    with_file(path, &settings.replace("aep-relay/token", "aep-relay/missing"), "a hook of qwen-code fails");

    let mut notifier = machine.start(&printed, "--to-file");
    expect_problem("the test notification was not delivered");
    let mut ntfy = Ntfy::start(ntfy_address);
    assert!(succeeded(machine.run(&["doctor"])).contains("ok       notify follows the relay"));
    assert_eq!(ntfy.message()["title"], "Test notification");

    notifier.kill();
    let state = fs::File::open(machine.home.0.join(".local/state/aep-relay/notify.json")).unwrap();
    state.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    expect_problem("notify does not follow the relay");
}
