//! A token, a secret or a CA file may be a pipe, which can be read only once.

use super::*;

const SECRET: &str = "a-secret-that-arrives-through-a-pipe";

/// Runs a command that must pass, with `input` in a pipe as its standard input. Returns the report.
fn run_with_piped_input(command: &mut Command, input: &[u8]) -> Value {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(input).unwrap();
    drop(writer);

    let (status, report, stderr) = run_and_parse_report(command.stdin(reader));
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    report
}

#[test]
fn the_token_file_may_be_a_pipe() {
    let relay = Relay::start(|options| _ = options.token(SECRET));
    let words = "fanout --consumers 1 --events 5 --token-file /dev/stdin";
    let report = run_with_piped_input(&mut command_from_words(words, relay.address()), SECRET.as_bytes());
    assert_eq!(report["figures"]["delivered"], 5);
}

#[test]
fn the_metrics_token_file_may_be_a_pipe() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", "127.0.0.1:0").env("AEP_ADMIN_TOKEN", SECRET));
    let admin = relay.admin_address();
    let words = format!("fanout --consumers 1 --events 5 --metrics-url {admin} --metrics-token-file /dev/stdin");
    let report = run_with_piped_input(&mut command_from_words(&words, relay.address()), SECRET.as_bytes());
    assert_eq!(report["provision"]["memory_bytes"]["basis"], "calculated", "{report:#}");
}

#[test]
fn every_step_of_a_search_signs_with_the_secret_from_a_pipe() {
    let directory = scratch_directory("load-piped-secret");
    let [secret, config] = ["secret", "relay.toml"].map(|name| directory.join(name));
    std::fs::write(&secret, SECRET).unwrap();
    let jwt = format!("[auth.jwt]\nissuer = 'chat'\naudience = 'aep-relay'\nsecret-file = '{}'", secret.display());
    std::fs::write(&config, jwt).unwrap();
    let relay = Relay::start(|options| {
        options.token("main").env("AEP_CONFIG", config.display()).env("AEP_MAX_CONNECTIONS", 30);
    });

    let search = "capacity --viewers 16 --consumers 2 --last 2 --p99 10s --join-p99 10s --duration 100ms --warmup 0s \
                  --jwt-secret-file /dev/stdin";
    let mut command = command_from_words(search, relay.address());
    let report = run_with_piped_input(command.env("AEP_TOKEN", "main"), SECRET.as_bytes());
    assert!(report_figure(&report, "capacity_viewers") > 16.0, "{report:#}");
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
#[ignore = "needs other programs"]
fn all_targets_trust_the_ca_from_a_pipe() {
    let relay = Relay::start(|options| _ = options.tls(Certificate::shared_for_all_tests()));
    let url = format!("https://{}", relay.address());
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args("fanout --consumers 1 --events 5 --patience 20s --json --tls-ca /dev/stdin".split(' '));
    command.args(["--target", &url, "--metrics-url", &url]).env_remove("AEP_TOKEN");

    let report = run_with_piped_input(&mut command, &std::fs::read(Certificate::ca_path()).unwrap());
    assert_eq!(report["figures"]["delivered"], 5);
}
