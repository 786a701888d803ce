//! `aep-load crowd` against the relay, and through proxies that spoil a join.

use super::support::proxy::{Proxy, read_http_head};
use super::*;

/// A crowd whose sessions get only one event during the run.
const QUIET: &str = "crowd --consumers 1 --viewers 4 --rate 0.1 --duration 200ms";
const ANONYMOUS: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' } }]";

fn start_with_config(directory: &Path, config: &str, configure: impl FnOnce(&mut Options)) -> Relay {
    let path = directory.join("relay.toml");
    std::fs::write(&path, config).unwrap();
    Relay::start(|options| configure(options.token("main").env("AEP_CONFIG", path.display())))
}

#[test]
fn viewers_join_busy_sessions_on_both_transports_without_a_missed_or_repeated_event() {
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 3));
    for (more, sessions) in [("--publish http", 1), ("--publish ws --publishers 2 --sessions 3 --batch 2", 3)] {
        let crowd = "crowd --consumers 2 --viewers 40 --last 5 --binding mix --rate 200 --duration 1s --threads 2";
        let report = run_expecting_status(&format!("{crowd} {more} --pid {}", relay.pid()), &relay, 0);
        let figure = |name| report_figure(&report, name);
        assert_eq!([figure("joined"), figure("wrong_joins"), figure("delivered")], [40.0, 0.0, figure("expected")]);
        assert!(figure("replayed") >= f64::from(40 * 5 * sessions), "{report:#}");
        assert_eq!(figure("latencies"), 2.0 * 200.0, "only of those who were already watching");
        for name in ["join_p99_us", "viewer_latency_p99_us", "server_cpu_us_per_join", "server_cpu_s"] {
            assert!(figure(name) > 0.0, "{name}: {report:#}");
        }
    }
}

#[test]
fn a_join_replays_the_whole_of_a_short_session_and_nothing_with_last_0() {
    let relay = Relay::start_default();
    // The run's one event may precede a join.
    for (more, replayed) in [("--preload 3", 12.0..=16.0), ("--preload 0", 0.0..=4.0), ("--last 0", 0.0..=4.0)] {
        let report = run_expecting_status(&format!("{QUIET} --binding mix {more}"), &relay, 0);
        assert!(replayed.contains(&report_figure(&report, "replayed")), "{more}: {report:#}");
        assert_eq!(report["figures"]["joined"], 4);
    }
}

#[test]
fn a_join_with_too_few_or_too_many_first_events_fails_the_run() {
    let relay = Relay::start_default();
    let address = relay.address();
    for cursor in ["last-3", "last-9", "now"] {
        let proxy = Proxy::with_handler(move |mut client| {
            let head = read_http_head(&mut client.reader)?.replace("cursor=last-5", &format!("cursor={cursor}"));
            client.forward_to_server(address, head.as_bytes())
        });
        let (status, report, stderr) =
            run_and_parse_report(&mut command_from_words(&format!("{QUIET} --last 5"), proxy.address));
        assert_eq!((status, &report["figures"]["wrong_joins"]), (Some(1), &4.into()), "{cursor}: {stderr}{report:#}");
        assert!(report["notes"].to_string().contains("a join was wrong"), "{report:#}");
    }
}

#[test]
fn an_event_that_a_viewer_misses_or_gets_twice_fails_the_run() {
    let relay = Relay::start_default();
    // The fault hits each stream's third event. With `--last 2`, that is the first one after a viewer's newest events.
    let busy = "crowd --consumers 1 --viewers 4 --last 2 --rate 20 --duration 2s --join-within 0s";
    for (fault, name) in [(Fault::LeftOut { lost: 1, said: 0 }, "lost"), (Fault::Doubled, "duplicated")] {
        let proxy = faulty_proxy::start_faulty_proxy(relay.address(), fault);
        for (crowd, count) in [(QUIET, 4), (busy, 5)] {
            let words = format!("{crowd} --binding mix --patience 2s");
            let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&words, proxy));
            assert_eq!((status, &report["figures"][name]), (Some(1), &count.into()), "{words}: {stderr}{report:#}");
        }
    }
}

#[test]
fn a_gap_notice_fails_a_join_and_causes_a_warning_after_it() {
    let relay = Relay::start_default();
    let proxy = faulty_proxy::start_faulty_proxy(relay.address(), Fault::Gap);
    let run = |words: &str| run_and_parse_report(&mut command_from_words(&format!("{words} --binding mix"), proxy));

    let (status, report, stderr) = run(QUIET);
    assert_eq!((status, &report["figures"]["wrong_joins"]), (Some(1), &4.into()), "{stderr}{report:#}");

    let (status, report, stderr) = run("crowd --consumers 1 --viewers 2 --last 0 --rate 20 --duration 500ms");
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    assert!(report["explanation"].to_string().contains("viewers missed events"), "{report:#}");
}

#[test]
fn viewers_on_slow_links_get_every_event_and_have_their_own_figures() {
    let relay = Relay::start_default();
    let crowd = "crowd --consumers 1 --viewers 8 --last 5 --rate 100 --duration 1s --slow-share 0.25 --slow-rate 8kB";
    for binding in ["sse", "ws"] {
        let report = run_expecting_status(&format!("{crowd} --binding {binding}"), &relay, 0);
        let figure = |name| report_figure(&report, name);
        assert_eq!([figure("joined"), figure("slow_joined"), figure("delivered")], [8.0, 2.0, figure("expected")]);
        assert!(figure("slow_join_max_us") > 0.0 && figure("slow_latency_max_us") > 0.0, "{report:#}");
    }
}

#[test]
fn anonymous_viewers_send_no_token_and_a_refusal_names_the_setting() {
    let directory = scratch_directory("load-anonymous");
    let run = |relay: &Relay| {
        let words = format!("{QUIET} --binding mix --anonymous --session-prefix public/");
        run_and_parse_report(command_from_words(&words, relay.address()).env("AEP_TOKEN", "main"))
    };

    let (status, report, stderr) = run(&start_with_config(&directory, ANONYMOUS, |_| {}));
    assert_eq!((status, &report["figures"]["joined"]), (Some(0), &4.into()), "{stderr}{report:#}");
    let (status, _, stderr) = run(&start_with_config(&directory, "", |_| {}));
    assert!(status == Some(2) && stderr.contains("[auth.anonymous]"), "{stderr}");
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn each_viewer_has_a_jwt_with_its_own_subject() {
    let directory = scratch_directory("load-crowd-jwt");
    let secret = directory.join("secret");
    std::fs::write(&secret, "the-secret-of-the-scenario-named-crowd\n").unwrap();
    let jwt = format!("[auth.jwt]\nissuer = 'chat'\naudience = 'aep-relay'\nsecret-file = '{}'", secret.display());
    let relay = start_with_config(&directory, &jwt, |options| _ = options.env("AEP_PRINCIPAL_CONNECTIONS", 10));

    let words = format!(
        "crowd --consumers 12 --viewers 20 --binding mix --duration 200ms --jwt-secret-file {}",
        secret.display()
    );
    assert_eq!(run_expecting_status(&words, &relay, 0)["figures"]["joined"], 20);
    let report = run_expecting_status(&format!("{words} --jwt-issuer other"), &relay, 2);
    assert!(report["incomplete"].to_string().contains("check --jwt-secret-file"), "{report:#}");
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn slow_joins_make_the_run_too_slow_and_the_reports_show_the_joins() {
    let relay = Relay::start_default();
    let report = run_expecting_status(&format!("{QUIET} --join-p99 1ns"), &relay, 3);
    assert!(report["too_slow"][0].as_str().unwrap().starts_with("join p99"), "{report:#}");

    let words = "crowd --consumers 10 --viewers 50 --last 2 --duration 1s --patience 20s";
    let [text, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
    assert!(text.contains("time until live p99") && text.contains("server cpu per join"), "{text}");
    for part in ["<dt>Time until live, p99", "<figcaption>Time until live by percentile", "</svg> already watching"] {
        assert!(page.contains(part), "{part}: {page}");
    }
}

#[test]
fn a_search_finds_the_number_of_viewers_that_the_connection_limit_allows() {
    let relay = Relay::start(|options| _ = options.env("AEP_MAX_CONNECTIONS", 30));
    let search = "capacity --viewers 16 --consumers 2 --last 2 --p99 10s --join-p99 10s --duration 100ms --warmup 0s";
    let report = run_expecting_status(search, &relay, 0);
    assert!((20.0..28.0).contains(&report_figure(&report, "capacity_viewers")), "{report:#}");
    assert!(report["bottleneck"] == "server" && report["steps"][0]["join_p99_us"].is_number(), "{report:#}");
}

#[test]
fn a_crowd_that_cannot_work_is_refused_before_it_connects() {
    let gone = free_address();
    for (words, why) in [
        ("crowd --join-within 11s", "must not exceed --duration"),
        ("crowd --sessions 101", "at most 100 sessions"),
        ("crowd --window 5", "remove --events and --window"),
        ("crowd --last 1001", "--last"),
        ("crowd --slow-share 10", "a fraction from 0 to 1"),
        ("crowd --anonymous --jwt-secret-file secret", "cannot be used with"),
        ("capacity --viewers 5 --consumers 0", "--consumers: must be at least 1"),
        ("capacity --anonymous", "--viewers"),
    ] {
        let (status, _, stderr) = run_and_parse_report(&mut command_from_words(words, gone));
        assert!(status == Some(2) && stderr.contains(why), "{words}: {stderr}");
    }
}
