//! Tests of registration, its throttling, and resume sessions.

use std::time::Duration;

use super::*;

fn scenario_with_ten_second_sessions() -> Scenario {
    Scenario::with_limits(DeviceLimits { resume_time: Duration::from_secs(10), ..DeviceLimits::default() })
}

#[test]
fn an_unidentified_caller_is_asked_to_retry_even_if_the_database_has_recovered() {
    let mut scenario = Scenario::new();
    let phone = scenario.register_as(PHONE, Caller::UNKNOWN);
    assert_eq!(scenario.received(phone), ["refused: Database(Unreachable)"]);
}

#[test]
fn a_registration_waits_only_within_a_second_of_the_previous_one() {
    let mut scenario = Scenario::new();
    let first = scenario.register(PHONE);
    assert_eq!(scenario.received(first), ["registered"]);

    scenario.advance_to(999);
    let second = scenario.register(PHONE);
    assert_eq!(scenario.received(second), NOTHING);

    scenario.advance_to(1_000);
    assert_eq!(scenario.received(first), ["closed: Replaced"]);
    assert_eq!(scenario.received(second), ["registered"]);

    scenario.advance_to(2_000);
    let third = scenario.register(PHONE);
    assert_eq!(scenario.received(third), ["registered"]);
}

#[test]
fn a_throttled_registration_is_cancelled_only_by_its_own_disconnect() {
    for (is_own_disconnect, expected) in [(true, &NOTHING[..]), (false, &["registered"])] {
        let mut scenario = Scenario::new();
        let [registered, throttled] = scenario.connect([PHONE, PHONE]);

        scenario.disconnect(if is_own_disconnect { throttled } else { registered });
        scenario.advance_to(1_000);
        assert_eq!(scenario.received(throttled), expected);
    }
}

#[test]
fn a_resume_token_is_valid_until_its_session_expires() {
    for (now, expected) in [(9_999, "resumed"), (10_000, "refused: Resume")] {
        let mut scenario = scenario_with_ten_second_sessions();
        let (_, token) = scenario.start_session();

        scenario.advance_to(now);
        assert_eq!(scenario.resume("another token"), ["refused: Resume"]);
        assert_eq!(scenario.resume(&token), [expected]);
    }
}

#[test]
fn only_heartbeats_calls_and_replies_extend_a_resume_session() {
    for (content, expected) in [
        (Content::Heartbeat, "resumed"),
        (Content::Call(call_id(1)), "resumed"),
        (final_reply(1), "resumed"),
        (Content::Event, "refused: Resume"),
    ] {
        let mut scenario = scenario_with_ten_second_sessions();
        let (phone, token) = scenario.start_session();

        scenario.advance_to(5_000);
        scenario.send(phone, content.clone(), "frame");
        scenario.advance_to(14_999);
        assert_eq!(scenario.resume(&token), [expected], "{content:?}");
    }
}

#[test]
fn each_sweep_removes_only_the_expired_calls_and_resume_sessions() {
    let lifetime = Duration::from_secs(400);
    let limits = DeviceLimits { resume_time: lifetime, call_time: lifetime, ..DeviceLimits::default() };
    let mut scenario = Scenario::with_limits(limits);
    let [_, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.call(phone, 1);

    // The sweeps are 300 seconds apart.
    for (now, is_kept) in [(300_000, true), (599_999, true), (600_000, false)] {
        scenario.advance_to(now);
        let account = &scenario.owner.accounts[&scenario.user];
        assert_eq!(account.devices[&PHONE].resume.is_some(), is_kept, "at {now} ms");
        assert_eq!(account.calls.is_empty(), !is_kept, "at {now} ms");
    }
}
