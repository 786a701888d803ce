//! `fanout --preload`.

use super::*;

#[test]
fn preloaded_events_are_published_but_neither_delivered_nor_measured() {
    for more in ["--publish ws --binding ws", "--window 2", "--cursor", "--rate 1000"] {
        let relay = Relay::start_default();
        let words = format!("fanout --consumers 4 --filter one --publishers 2 --preload 1201 --events 40 {more}");

        let report = run_expecting_status(&words, &relay, 0);

        let counts = ["published", "delivered", "latencies"].map(|name| &report["figures"][name]);
        assert_eq!(counts, [1241, 40, 40], "{more}");
    }
}
