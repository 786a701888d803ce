//! `aep-load capacity` against a server that fails one step by chance.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::support::proxy::{Proxy, read_http_head};
use super::*;

#[test]
fn one_spoiled_step_does_not_limit_the_capacity() {
    let relay = Relay::start_default();
    let healthy = relay.address();
    let lossy = faulty_proxy::start_faulty_proxy(healthy, Fault::LeftOut { lost: 1, said: 1 });
    let streams = AtomicUsize::new(0);
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        // The first stream belongs to the first step, which has two consumers.
        let is_spoiled = head.starts_with("GET /stream") && streams.fetch_add(1, Ordering::SeqCst) == 0;
        client.forward_to_server(if is_spoiled { lossy } else { healthy }, head.as_bytes())
    })
    .keep_running_until_exit();

    let search = "capacity --consumers 2 --binding sse --rate 100 --p99 10s --duration 100ms --warmup 0s --threads 1";
    // The limit of file descriptors ends the search at the same load on every machine.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 60 && exec "$0" "$@""#, env!("CARGO_BIN_EXE_aep-load")]);
    limited.args(command_from_words(search, proxy).get_args()).env_remove("AEP_TOKEN");

    let (status, report, stderr) = run_and_parse_report(&mut limited);
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    assert!(stderr.contains("the server dropped") && stderr.contains("passed on a recheck"), "{stderr}");
    assert!(report_figure(&report, "capacity_consumers") > 2.0, "{stderr}");
    assert_eq!(report["bottleneck"], "generator", "{report:#}");

    let recheck = report["steps"].as_array().unwrap().iter().find(|step| step["rechecks"] == true).unwrap();
    assert_eq!(recheck["load"], 2, "{stderr}");
}
