//! Publishers on several threads.

use super::*;

#[test]
fn threads_together_publish_exactly_the_requested_events() {
    let relay = Relay::start_default();
    for more in ["", "--publish ws", "--rate 5000", "--rate 5000 --publish ws", "--window 7"] {
        let words = format!("fanout --consumers 2 --publishers 10 --threads 4 --batch 7 --events 300 {more}");
        let report = run_expecting_status(&words, &relay, 0);
        assert_eq!(["published", "delivered"].map(|name| &report["figures"][name]), [300, 600], "{more}");
    }

    let preload = "resume --consumers 1 --publishers 5 --threads 3 --preload 103 --cut-every 0";
    assert_eq!(run_expecting_status(preload, &relay, 0)["figures"]["replayed"], 103);
}

#[test]
fn threads_share_one_schedule() {
    let relay = Relay::start_default();
    // If each thread started its own schedule, four or eight events would be due.
    let words = "ingest --publishers 10 --threads 4 --rate 10 --duration 500ms";
    let (_, report, stderr) = run_and_parse_report(&mut command_from_words(words, relay.address()));
    assert_eq!(report["figures"]["due"], 5, "{stderr}{report:#}");
}

#[test]
fn a_thread_that_starts_first_leaves_the_others_their_events() {
    let relay = Relay::start_default();
    run_expecting_status("ingest --publishers 32 --threads 32 --events 32", &relay, 0);
    assert_eq!(relay.healthz_counter("sessions"), 32);
}

#[test]
fn publishers_share_threads_if_file_descriptors_are_scarce() {
    let relay = Relay::start_default();
    let load = command_from_words("ingest --publishers 64 --threads 64 --events 64", relay.address());
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 128 && exec "$0" "$@""#]).arg(load.get_program()).args(load.get_args());

    let (status, _, stderr) = run_and_parse_report(&mut limited);
    assert_eq!(status, Some(0), "{stderr}");
}
