//! `aep-load slow --cursor`: a stalled consumer with a cursor gets every buffered event, or a gap notice.

use super::*;

/// Two of four consumers stall, one on SSE and one on a WebSocket.
const SLOW: &str = "slow --cursor --consumers 4 --binding mix --stalled 0.5 --sessions 4 --warmup 0s --duration 2m";

fn run_slow_scenario(more: &str, address: SocketAddr) -> (Option<i32>, Value, String) {
    let arguments: Vec<&str> = SLOW.split(' ').chain(more.split(' ')).collect();
    run_and_parse_report(&mut aep_load_command(&arguments, address, "aep"))
}

#[test]
#[ignore = "slow"]
fn a_stalled_consumer_gets_all_of_a_32_mb_burst_that_is_still_buffered() {
    let relay = Relay::start_default();
    let (status, report, stderr) =
        run_slow_scenario("--events 4000 --size 8000 --batch 50 --window 100", relay.address());
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    let figures = ["stalled_delivered", "stalled_lost", "stalled_gap_notices"].map(|name| &report["figures"][name]);
    assert_eq!(figures, [2 * 4000, 0, 0], "{report:#}");
    assert!(!report["notes"].to_string().contains("consumer's queue"), "{report:#}");
}

#[test]
fn a_load_that_fills_no_queue_gets_a_note() {
    let relay = Relay::start_default();
    let (status, report, stderr) = run_slow_scenario("--events 20", relay.address());
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    assert!(report["notes"].to_string().contains("too light to fill"), "{report:#}");
}

#[test]
fn a_stalled_consumer_gets_a_gap_notice_and_the_rest_if_events_were_evicted() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 20).env("AEP_MAX_BODY", "1MiB");
    });
    let (status, report, stderr) =
        run_slow_scenario("--events 2000 --size 8000 --batch 10 --window 20", relay.address());
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    let [delivered, evicted, gaps] = ["stalled_delivered", "stalled_evicted", "stalled_gap_notices"]
        .map(|name| report["figures"][name].as_u64().unwrap());
    assert!(evicted > 0 && gaps >= 2 && delivered + evicted == 2 * 2000, "{report:#}");
}

#[test]
fn an_event_that_is_dropped_with_a_notice_counts_as_lost_for_a_stalled_consumer() {
    let relay = Relay::start_default();
    let address = faulty_proxy::start_faulty_proxy(relay.address(), Fault::LeftOut { lost: 1, said: 1 });
    let (status, report, stderr) = run_slow_scenario("--events 20 --patience 3s", address);
    assert_eq!((status, &report["figures"]["stalled_lost"]), (Some(1), &2.into()), "{stderr}{report:#}");
}
