//! A wall clock that jumps ahead expires events only once the new time has lasted.

use super::*;
use crate::support::fake_clock::FakeClock;

const YEAR_SECONDS: i64 = 365 * 86_400;

fn start_with_clock(directory: &Path, clock: &FakeClock, settings: &[(&str, &str)]) -> Relay {
    start_history_relay_with(directory, 2, settings, |options| _ = clock.apply_to_relay_options(options))
}

fn wait_for_warning(relay: &Relay) {
    wait_until("the jump is logged", || relay.stderr().contains("the system clock has jumped ahead"));
}

#[test]
#[ignore = "needs other programs"]
fn a_clock_that_is_briefly_a_year_ahead_deletes_nothing_even_across_a_restart() {
    let directory = scratch_path("history");
    let clock = FakeClock::new();
    let events = [0, 1].map(|seq| event("s", seq).build());
    let mut relay = start_with_clock(&directory, &clock, &[]);
    relay.publish(&events[..1]);

    clock.set_offset_seconds(YEAR_SECONDS);
    wait_for_warning(&relay);
    relay.publish(&events[1..]);

    relay.kill();
    let relay = start_with_clock(&directory, &clock, &[]);
    wait_for_warning(&relay);
    wait_until("the events seem old", || relay.metric_sum("history_span_seconds", "") > 0);

    clock.set_offset_seconds(0);
    wait_until("the correction is noticed", || relay.metric_sum("history_span_seconds", "") == 0);
    assert_eq!(replay_events(&relay, &[]), events);

    // The same error returns at a later start. The event from the first jump does not confirm it.
    drop(relay);
    clock.set_offset_seconds(YEAR_SECONDS + 86_400);
    let relay = start_with_clock(&directory, &clock, &[]);
    wait_for_warning(&relay);
    assert_eq!(replay_events(&relay, &[]), events);
}

#[test]
#[ignore = "needs other programs"]
fn events_expire_after_a_sleep_and_after_a_long_stop() {
    let directory = scratch_path("history");
    let clock = FakeClock::new();
    let settings = [("TEST_AEP_CLOCK_CONFIRMATION_MS", "1500")];
    let mut relay = start_with_clock(&directory, &clock, &settings);
    relay.publish(&[event("slept", 0).build()]);

    clock.set_offset_seconds(YEAR_SECONDS);
    wait_for_warning(&relay);
    wait_until("the event expires after the sleep", || relay.healthz_counter("sessions") == 0);

    relay.publish(&[event("stopped", 0).build()]);
    relay.kill();
    clock.set_offset_seconds(2 * YEAR_SECONDS);
    let relay = start_with_clock(&directory, &clock, &settings);
    wait_for_warning(&relay);
    wait_until("the event expires after the stop", || relay.healthz_counter("sessions") == 0);
}

#[test]
#[ignore = "needs other programs"]
fn events_expire_on_a_relay_that_never_runs_for_an_hour() {
    let directory = scratch_path("history");
    let clock = FakeClock::new();
    start_with_clock(&directory, &clock, &[]).publish(&[event("old", 0).build()]);

    clock.set_offset_seconds(YEAR_SECONDS);
    start_with_clock(&directory, &clock, &[]).publish(&[event("new", 0).build()]);

    clock.set_offset_seconds(YEAR_SECONDS + 86_400);
    let relay = start_with_clock(&directory, &clock, &[]);
    wait_until("the old event expires", || relay.healthz_counter("sessions") == 1);
}
