//! Loads that are refused before they allocate, and similar loads that work.

use super::*;

#[test]
fn an_impossible_load_is_refused_before_it_connects() {
    // If a check fails, the run ends at its first request and allocates nothing.
    let gone = free_address();
    let assert_refused = |words: &str, why: &str| {
        let (status, _, stderr) = run_and_parse_report(&mut command_from_words(words, gone));
        assert!(status == Some(2) && stderr.contains(why), "{words}: {stderr}");
    };

    for scenario in ["capacity", "fanout", "ingest", "resume", "slow", "sessions", "idle-match"] {
        assert_refused(&format!("{scenario} --size 1MiB --batch 10000"), "AEP_MAX_BODY");
    }
    assert_refused("resume --size 15MiB --preload 500 --cut-every 0", "AEP_MAX_BODY");
    assert_refused("ingest --publish ws --size 15MiB --batch 10000 --publishers 500 --duration 10h", "of memory");
    assert_refused("connect --consumers 500 --filter 4000000000", "of memory");
}

#[test]
fn a_large_batch_is_refused_only_if_the_relay_would_refuse_it() {
    let words = "ingest --size 1MiB --batch 17 --events 17";
    let relay = Relay::start_default();
    let (status, _, stderr) = run_and_parse_report(&mut command_from_words(words, relay.address()));
    assert!(status == Some(2) && stderr.contains("a batch of 17 MiB exceeds"), "{stderr}");

    run_expecting_status(&format!("{words} --publish ws"), &relay, 0);
    run_expecting_status("ingest --size 1MiB --batch 10000 --publishers 50 --events 2", &relay, 0);
    run_expecting_status(words, &Relay::start(|options| _ = options.env("AEP_MAX_BODY", "20MiB")), 0);
}

#[test]
fn a_short_run_needs_no_memory_for_publishers_that_get_no_turn() {
    let words = "ingest --publish ws --size 1MiB --batch 200 --publishers 900 --duration 100ms";
    let (_, _, stderr) = run_and_parse_report(&mut command_from_words(words, free_address()));
    assert!(stderr.contains("nothing is listening"), "{stderr}");
}
