//! `--metrics-url`: the relay's CPU time and memory, read from its admin listener.

use super::support::proxy::{Proxy, read_http_head};
use super::*;

const ADMIN_TOKEN: &str = "the-admin-token-of-a-sizing-run-0123";
/// Costs the relay more than the 10 ms in which its metrics count CPU time.
const RUN: &str = "fanout --consumers 50 --events 1000 --window 1";

#[test]
fn the_admin_listener_gives_cpu_time_and_memory_behind_a_proxy_that_hides_the_metrics() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", "127.0.0.1:0"));
    let address = relay.address();
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?.replace("GET /metrics", "GET /blocked");
        client.forward_to_server(address, head.as_bytes())
    });

    let (_, report, _) = run_and_parse_report(&mut command_from_words("fanout --events 1", proxy.address));
    assert!(report["provision"]["cpus"]["explanation"].to_string().contains("--metrics-url"), "{report:#}");

    let words = format!("{RUN} --metrics-url http://{}/metrics", relay.admin_address());
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&words, proxy.address));
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    for name in ["server_cpu_us_per_delivery", "server_memory_bytes", "final_server_memory_bytes"] {
        assert!(report_figure(&report, name) > 0.0, "{name}: {report:#}");
    }
    assert!(report["figures"]["server_cpu_us_per_delivery_least"].is_null(), "no part was measured: {report:#}");
    assert_eq!(["cpus", "memory_bytes"].map(|name| &report["provision"][name]["basis"]), ["calculated"; 2]);
}

#[test]
fn a_listener_that_needs_a_token_or_is_absent_stops_the_run_before_any_load() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", "127.0.0.1:0").env("AEP_ADMIN_TOKEN", ADMIN_TOKEN));
    let admin = relay.admin_address();
    for (url, why) in [
        (admin.to_string(), "--metrics-token-file"),
        (free_address().to_string(), "--metrics-url: nothing is listening"),
        (format!("http://ann:hunter2@{admin}"), "--metrics-url: the URL must have no user name"),
    ] {
        let report = run_expecting_status(&format!("{RUN} --metrics-url {url}"), &relay, 2).to_string();
        assert!(report.contains(why) && !report.contains("hunter2"), "{url}: {report}");
    }
    assert_eq!(relay.metric_sum("events_in", ""), 0);

    let path = system_scratch_path("admin.token");
    std::fs::write(&path, ADMIN_TOKEN).unwrap();
    let words = format!("ingest --events 1 --metrics-url {admin} --metrics-token-file {}", path.display());
    assert!(report_figure(&run_expecting_status(&words, &relay, 0), "final_server_memory_bytes") > 0.0);
    std::fs::remove_file(path).unwrap();
}

#[test]
fn metrics_that_come_from_different_processes_make_the_run_incomplete() {
    let started = Mutex::new(0);
    let balancer = Proxy::with_handler(move |mut client| {
        read_http_head(&mut client.reader)?;
        let mut started = started.lock().unwrap();
        *started += 1;
        let body = format!("aep_relay_up 1\nprocess_cpu_seconds_total 1\nprocess_start_time_seconds {started}\n");
        client.respond_and_close(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
    });

    let report = run_expecting_status(
        &format!("ingest --events 1 --metrics-url {}", balancer.address),
        &Relay::start_default(),
        2,
    );
    assert!(report["incomplete"].to_string().contains("different processes"), "{report:#}");
    assert!(report["figures"]["final_server_memory_bytes"].is_null(), "{report:#}");
}
