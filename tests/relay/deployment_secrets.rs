//! No deployment file or recipe leaves a relay open if its secret is missing, or if the platform ignores a setting.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::*;

const UNIT: &str = include_str!("../../src/deploy/aep-relay.service");
const GUIDE: &str = include_str!("../../docs/guide/deployment.md");

/// Returns the token variables of the unit and of the guide's override, by the rules of systemd 247. It drops an
/// assignment with a specifier that it does not know, such as `%d`.
fn token_variables_on_old_systemd(runtime: &Path) -> Vec<(&'static str, String)> {
    let lines = UNIT.lines().chain(GUIDE.lines()).filter_map(|line| line.strip_prefix("Environment="));
    let assignments = lines.flat_map(|line| line.split(' ')).map(|word| word.split_once('=').unwrap());

    assignments
        .map(|(name, value)| (name, value.replace("%t", runtime.to_str().unwrap()).replace("%n", "aep-relay.service")))
        .filter(|(name, value)| name.contains("TOKEN") && !value.contains('%'))
        .collect()
}

#[track_caller]
fn expect_refusal_to_start(command: &mut Command, explanation: &str) {
    let mut relay = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let has_started = std::io::Read::read(relay.stdout.as_mut().unwrap(), &mut [0]).unwrap() > 0;
    if has_started {
        relay.kill().unwrap();
    }

    let output = relay.wait_with_output().unwrap();
    assert!(!has_started && String::from_utf8_lossy(&output.stderr).contains(explanation), "{output:?}");
}

#[test]
fn on_an_old_systemd_the_service_demands_its_tokens_or_does_not_start() {
    let runtime = scratch_directory("run");
    let credentials = runtime.join("credentials/aep-relay.service");
    let configure = |options: &mut Options| {
        options.env("AEP_ADMIN", 0);
        for (name, value) in token_variables_on_old_systemd(&runtime) {
            options.env(name, value);
        }
    };
    let mut options = Options::default();
    configure(&mut options);

    // Before 247, systemd ignores `LoadCredential=`, so the files are missing.
    fs::create_dir_all(&credentials).unwrap();
    for (file, variable) in [("token", "AEP_TOKEN_FILE"), ("admin-token", "AEP_ADMIN_TOKEN_FILE")] {
        expect_refusal_to_start(&mut options.build_command(), variable);
        for blank in ["", "\n"] {
            fs::write(credentials.join(file), blank).unwrap();
            expect_refusal_to_start(&mut options.build_command(), variable);
        }
        fs::write(credentials.join(file), format!("secret-{file}\n")).unwrap();
    }

    let relay = Relay::start(configure);
    assert_eq!(relay.get("/history").status, 401);
    assert_eq!(relay.request("GET", "/history", &[("Authorization", "Bearer secret-token")], b"").status, 200);
}

#[test]
fn the_container_recipes_do_not_start_with_a_missing_or_empty_token() {
    let image = include_str!("../../src/deploy/Containerfile");
    assert!(image.contains("ENV AEP_HOST=0.0.0.0 "));
    for recipe in [GUIDE, image] {
        let line = recipe.lines().find(|line| line.contains("podman run")).unwrap();
        let flags = line.rsplit_once(" aep-relay").unwrap().1;
        let mut command = Options::default().build_command();
        // No machine has this documentation address, so a relay that wrongly passes the check cannot listen.
        command.env("AEP_HOST", "203.0.113.1").args(flags.split_whitespace());

        expect_refusal_to_start(&mut command, "AEP_TOKEN is missing or empty");
        expect_refusal_to_start(command.env("AEP_TOKEN", ""), "AEP_TOKEN is missing or empty");
        expect_refusal_to_start(command.env("AEP_TOKEN_FILE", ""), "AEP_TOKEN is missing or empty");
    }
}

#[test]
fn a_token_or_an_auth_table_satisfies_require_token() {
    let config = scratch_directory("auth").join("config.toml");
    fs::write(&config, "[auth]\n").unwrap();

    for (name, value) in [("AEP_TOKEN", "sesame"), ("AEP_CONFIG", config.to_str().unwrap())] {
        let relay = Relay::start(|options| {
            options.env("AEP_REQUIRE_TOKEN", "on").env(name, value);
        });
        let response = Http::send_on_new_connection(&relay, request_bytes("GET", "/history", &[], b"")).1;
        assert_eq!(response.status, 401);
    }
}
