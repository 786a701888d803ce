//! The settings and values that `aep-load` shares with the relay's client commands.

use super::*;

#[test]
fn the_target_is_shown_before_the_run_and_in_every_report() {
    let relay = Relay::start_default();
    let url = format!("http://{}", relay.address());
    let scenario = "fanout --consumers 1 --events 2 --size 4KiB";
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(scenario, relay.address()));
    assert_eq!((status, stderr), (Some(0), format!("aep-load: the target is {url}\n")));
    assert_eq!(report["target"], url);
    assert_eq!(report_figure(&report, "mean_event_bytes"), 4096.0);
    for output in run_for_text_and_html_reports(&scenario.split(' ').collect::<Vec<_>>(), &relay) {
        assert!(output.contains(&format!("Target: {url}")), "{output}");
    }
}

#[test]
fn a_token_file_is_used_only_for_the_relay_that_it_is_meant_for() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let other = Relay::start_default();
    let directory = support::scratch_directory("load-token");
    let token = directory.join("token").display().to_string();
    std::fs::write(&token, "\u{feff}sesame\r\n").unwrap();
    let [own_url, other_url] = [&relay, &other].map(|relay| format!("http://{}", relay.address()));
    let flag = format!("--token-file {token}");
    for (flags, variables, is_sent) in [
        ("", vec![("AEP_TOKEN_FILE", &token)], true),
        ("", vec![("AEP_TOKEN_FILE", &token), ("AEP_URL", &own_url)], true),
        ("", vec![("AEP_TOKEN_FILE", &token), ("AEP_URL", &other_url)], false),
        (&flag, vec![("AEP_URL", &other_url)], true),
    ] {
        let mut load = command_from_words(&format!("ingest --events 1 {flags}"), relay.address());
        let (status, _, stderr) = run_and_parse_report(load.envs(variables.clone()));
        assert_eq!(status, Some(if is_sent { 0 } else { 2 }), "{variables:?}: {stderr}");
        assert_eq!(stderr.contains("AEP_TOKEN_FILE is ignored"), !is_sent, "{variables:?}: {stderr}");
    }
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn the_token_in_a_configuration_file_is_used_only_for_the_relay_that_the_file_describes() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let other = Relay::start_default();
    let directory = support::scratch_directory("load-config");
    let token = directory.join("token");
    let config = directory.join("relay.toml");
    std::fs::write(&token, "sesame\n").unwrap();
    let own_url = format!("http://{}", relay.address());
    let other_url = format!("http://{}", other.address());
    for (described, url, ignored_because) in [
        (&relay, None, None),
        (&other, Some(&own_url), None),
        (&other, None, Some("AEP_CONFIG names")),
        (&relay, Some(&other_url), Some("AEP_URL names")),
    ] {
        let port = described.address().port();
        std::fs::write(&config, format!("host = '0.0.0.0'\nport = {port}\ntoken-file = {token:?}\n")).unwrap();
        let mut load = command_from_words("ingest --events 1", relay.address());
        load.env("AEP_CONFIG", &config).envs(url.map(|url| ("AEP_URL", url)));
        let (status, _, stderr) = run_and_parse_report(&mut load);
        match ignored_because {
            None => assert_eq!((status, stderr.contains("warning")), (Some(0), false), "{stderr}"),
            Some(cause) => {
                assert_eq!(status, Some(2), "{stderr}");
                assert!(
                    stderr.contains(&format!("the token-file in AEP_CONFIG is ignored, because {cause}")),
                    "{stderr}"
                );
            }
        }
    }
    std::fs::remove_dir_all(directory).unwrap();
}
