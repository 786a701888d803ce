//! `aep-load answers` against cells, and through proxies that lose or change a message.

use super::support::proxy::{Client, Proxy, read_http_head};
use super::*;

/// Runs answers that stream until the run ends, so that a pause of the machine cannot leave the run without a delta.
const LONG_ANSWERS: &str = "--answers 2 --turns 1 --answer-time 1h --delta-interval 20ms --duration 100ms";

fn run_long_answers(address: SocketAddr) -> (Option<i32>, Value, String) {
    run_and_parse_report(&mut command_from_words(&format!("answers {LONG_ANSWERS}"), address))
}

#[test]
fn each_key_streams_whole_turns_to_its_own_relay_with_a_subject_for_each_user() {
    let directory = scratch_directory("load-answers");
    let [secret, config] = ["secret", "relay.toml"].map(|name| directory.join(name));
    std::fs::write(&secret, "the-secret-of-the-answers-scenario\n").unwrap();
    let jwt = format!("[auth.jwt]\nissuer = 'chat'\naudience = 'aep-relay'\nsecret-file = '{}'", secret.display());
    std::fs::write(&config, jwt).unwrap();
    let relays = ["on", "off"].map(|history| {
        Relay::start(|options| {
            options.token("main").env("AEP_CONFIG", config.display());
            // Each relay has 16 viewers and 16 publishers, so they must not share subjects.
            options.env("AEP_PRINCIPAL_CONNECTIONS", 12);
            options.env("AEP_HISTORY", history).env("AEP_DATA_DIR", directory.join(history).display());
        })
    });

    let run = |more: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
        command.args("answers --answers 32 --keys acme,globex --answer-time 300ms --turns 2 --threads 2".split(' '));
        command.args(format!("--duration 1s --patience 20s --json {more} --jwt-secret-file").split(' ')).arg(&secret);
        command.args(["--target", &relays.each_ref().map(|relay| relay.address().to_string()).join(",")]);
        run_and_parse_report(&mut command)
    };
    let (status, report, stderr) = run("--bursts");
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    let figure = |name| report_figure(&report, name);
    assert_eq!(figure("delivered"), figure("expected"), "{report:#}");
    assert!(figure("turns") >= 32.0 && figure("stored_events_read_back") >= 4.0 * figure("turns"), "{report:#}");
    for (relay, [own, other]) in relays.iter().zip([["acme/", "globex/"], ["globex/", "acme/"]]) {
        let sessions = relay.get("/history").json().to_string();
        assert!(sessions.contains(own) && !sessions.contains(other), "{sessions}");
    }

    let (status, _, stderr) = run("--jwt-issuer other");
    assert!(status == Some(2) && stderr.contains("check --jwt-secret-file"), "{stderr}");
    drop(relays);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_message_that_a_viewer_gets_wrongly_or_not_at_all_fails_the_run() {
    let relay = Relay::start_default();
    // The proxy counts only a turn's stored events, so its victim is the answer.
    for (fault, error) in [
        (Fault::LeftOut { lost: 1, said: 0 }, "lost"),
        (Fault::Bit("\"text\":\"", 0), "damaged"),
        (Fault::Doubled, "duplicated"),
        (Fault::Late, "out_of_order"),
    ] {
        let (status, report, stderr) = run_long_answers(faulty_proxy::start_faulty_proxy(relay.address(), fault));
        assert_eq!(status, Some(1), "{fault:?}: {stderr}{report:#}");
        assert_eq!(report_figure(&report, error), report_figure(&report, "turns"), "{fault:?}: {report:#}");
    }
}

/// Changes the text of every stored answer in a page of history.
fn forward_with_changed_history(client: Client, relay: SocketAddr) -> std::io::Result<()> {
    let (mut to_server, mut to_client) = client.connect_pipes_to_server(relay)?;
    let request = read_http_head(&mut to_server.reader)?;
    to_server.writer.write_all(request.as_bytes())?;
    if !request.starts_with("GET /history") {
        thread::spawn(move || to_server.forward());
        return to_client.forward();
    }
    let mut response = String::new();
    to_client.reader.read_to_string(&mut response)?;
    to_client.writer.write_all(response.replace("m2\",\"text\":\"A", "m2\",\"text\":\"B").as_bytes())
}

#[test]
fn a_message_that_the_history_returns_changed_fails_the_run() {
    let relay = Relay::start_default();
    let address = relay.address();
    let proxy = Proxy::with_handler(move |client| forward_with_changed_history(client, address));
    let (status, report, stderr) = run_long_answers(proxy.address);
    assert_eq!(status, Some(1), "{stderr}{report:#}");
    assert_eq!(report_figure(&report, "damaged"), report_figure(&report, "turns"), "{report:#}");
    assert_eq!(report_figure(&report, "delivered"), report_figure(&report, "expected"), "{report:#}");
}

#[test]
fn the_search_finds_the_answers_that_the_connection_limit_allows() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 16);
    });
    let search = format!("capacity {LONG_ANSWERS} --p99 10s --warmup 0s").replace("--answers 2", "--answers 4");
    let report = run_expecting_status(&search, &relay, 0);
    // An answer has two connections, and a third while the relay has not noticed that one has closed.
    assert!((4.0..=8.0).contains(&report_figure(&report, "capacity_answers")), "{report:#}");
}
