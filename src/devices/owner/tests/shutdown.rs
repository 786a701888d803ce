//! Tests of an owner that is draining.

use super::*;
use crate::store::accounts::rows::Presence;

fn drain(scenario: &mut Scenario) -> usize {
    scenario.with_owner(|owner, context, _| owner.drain(context));
    scenario.run_queries()
}

#[test]
fn a_drain_refuses_throttled_and_unvalidated_registrations() {
    let mut scenario = Scenario::new();
    let [_, throttled] = scenario.connect([PHONE, PHONE]);
    let unvalidated = scenario.begin_registration(OTHER_PHONE, |_| {});

    drain(&mut scenario);
    assert_eq!(scenario.received(throttled), ["refused: Draining"]);
    assert_eq!(scenario.received(unvalidated), ["refused: Draining"]);
}

#[test]
fn disconnects_revocations_deletions_and_timers_have_no_effect_during_a_drain() {
    let changes: [fn(&mut Scenario, Connection); 4] = [
        |scenario, phone| {
            scenario.with_owner(|owner, context, user| owner.handle_disconnect(context, user, PHONE, phone.at));
        },
        |scenario, _| scenario.revoke(scenario.caller),
        |scenario, _| scenario.with_owner(|owner, context, user| owner.unlink_device(context, user, PHONE)),
        |scenario, _| _ = scenario.advance_to(90_000),
    ];

    for (index, change) in changes.iter().enumerate() {
        for is_draining in [false, true] {
            let mut scenario = Scenario::new();
            let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
            scenario.disconnect(desktop);
            scenario.discard_output();
            if is_draining {
                drain(&mut scenario);
            }

            change(&mut scenario, phone);
            let has_effect = scenario.run_queries() > 0 || !scenario.received(phone).is_empty();
            assert_eq!(has_effect, !is_draining, "change {index}");
        }
    }
}

#[test]
fn a_drain_saves_the_devices_as_offline_unless_another_relay_takes_over() {
    for (has_successor, expected) in [(false, Presence::Offline), (true, Presence::Connected)] {
        let mut scenario = Scenario::new();
        scenario.connect([PHONE]);
        if has_successor {
            scenario.owner.mark_successor_expected();
        }

        drain(&mut scenario);
        assert_eq!(scenario.stored(PHONE).presence, expected);
    }
}

#[test]
fn an_owner_without_accounts_drains_without_the_database() {
    assert_eq!(drain(&mut Scenario::new()), 0);
}
