//! What `resume --restart` says about the events that the relay held before the restart.

use std::sync::atomic::{AtomicBool, Ordering};

use super::support::proxy::{Proxy, read_http_head, read_http_request};
use super::*;

/// Publishes 20 events, and restarts the relay after exactly 10. A proxy refuses requests that contain `refused`.
/// Returns the JSON report, after comparing its verdict with the HTML report's.
fn rehearse(more: &str, refused: Option<&'static str>, configure: impl Fn(&mut Options, &Path)) -> Value {
    let directory = scratch_directory("load-history");
    let port = support::port::free_port();
    let start_relay = || Relay::start(|options| configure(options.env("AEP_PORT", port), &directory));
    let mut relay = start_relay();
    let address = relay.address();

    let is_halfway = Arc::new(AtomicBool::new(false));
    let has_stopped = Arc::clone(&is_halfway);
    let proxy = Proxy::with_handler(move |mut client| {
        if has_stopped.load(Ordering::SeqCst) || !client.reader.fill_buf()?.starts_with(b"POST") {
            let head = read_http_head(&mut client.reader)?;
            if refused.is_some_and(|part| head.contains(part)) {
                return client.respond_and_close("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
            }
            return client.forward_to_server(address, head.as_bytes());
        }

        let (mut to_server, to_client) = client.connect_pipes_to_server(address)?;
        let responses = thread::spawn(move || to_client.forward());
        for _ in 0..10 {
            to_server.writer.write_all(read_http_request(&mut to_server.reader)?.as_bytes())?;
        }
        // The publisher sends this request only after the previous response.
        read_http_request(&mut to_server.reader)?;
        has_stopped.store(true, Ordering::SeqCst);
        responses.join().unwrap()
    });

    let page = directory.join("report.html");
    let words = format!("resume --restart --consumers 2 --binding mix --sessions 1 --events 20 --batch 1 {more}");
    let child =
        spawn_with_piped_output(command_from_words(&words, proxy.keep_running_until_exit()).arg("--report").arg(&page));
    wait_until("half of the events are confirmed", || is_halfway.load(Ordering::SeqCst));
    relay.terminate();
    let relay = start_relay();

    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    let verdict = report["verdict"].as_str().unwrap_or_else(|| panic!("{stderr}{report:#}"));
    assert_eq!(explanation(&report).starts_with("WARNING: "), report["history_kept"] != true, "{report:#}");
    let expected = if more.contains("--p99") { (Some(3), "TOO SLOW") } else { (Some(0), "PASSED") };
    assert_eq!((status, verdict), expected, "{stderr}{report:#}");
    let html = std::fs::read_to_string(page).unwrap();
    assert!(html.contains(&format!("<strong>{verdict}</strong> <span>{}</span>", explanation(&report))), "{html}");

    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
    report
}

fn explanation(report: &Value) -> &str {
    report["explanation"].as_str().unwrap()
}

#[test]
fn the_verdict_says_that_a_restart_lost_the_history() {
    for more in ["--cursor", "", "--p99 1ns"] {
        let report = rehearse(more, None, |_, _| {});
        let text = explanation(&report);
        assert!(
            text.starts_with("WARNING: the relay lost its history: 10 of the 20 published events are gone;"),
            "{text}"
        );
        assert!(!text.contains("nothing was lost"), "{text}");
        assert_eq!(report["history_kept"], false);
        assert_eq!(report["figures"]["missing_from_history"], 10);
    }
}

#[test]
fn eviction_neither_counts_as_a_lost_history_nor_hides_one() {
    let kept = rehearse("", None, |options, directory| {
        options.env("AEP_BUFFER", 15).env("AEP_SNAPSHOT", directory.join("snapshot").display());
    });
    let text = explanation(&kept);
    assert!(text.starts_with("every consumer was back") && text.ends_with("; nothing was lost"), "{text}");
    assert_eq!(kept["history_kept"], true);

    let lost = rehearse("", None, |options, _| _ = options.env("AEP_BUFFER", 10));
    assert_eq!(lost["history_kept"], false, "{lost:#}");
}

#[test]
fn a_refused_check_never_claims_that_nothing_was_lost() {
    for (refused, start) in [("/history", "the relay lost its history;"), ("live=0", "the relay may have lost")] {
        let report = rehearse("", Some(refused), |_, _| {});
        let text = explanation(&report);
        assert!(text.starts_with(&format!("WARNING: {start}")) && !text.contains("nothing was lost"), "{text}");
    }
}
