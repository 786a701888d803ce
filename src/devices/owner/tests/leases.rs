//! Tests of the lease states that a desktop receives, and of the updates that a lease admits.

use super::*;
use crate::devices::frame::event::UpdateMetadata;

fn set_interest(scenario: &mut Scenario, phone: Connection, session: &str, is_active: bool) {
    scenario.send(phone, Content::Interest(session.into(), is_active), "");
}

#[test]
fn a_lease_ends_only_when_its_phone_releases_it_or_leases_another_session() {
    let mut scenario = Scenario::new();
    let [desktop, phone, other] = scenario.connect([DESKTOP, PHONE, OTHER_PHONE]);
    set_interest(&mut scenario, other, "shared", true);
    scenario.discard_output();

    for (session, is_active, expected) in [
        ("first", true, &["first active: true"][..]),
        ("first", true, &["first active: true"]),
        ("unknown", false, &[]),
        ("shared", false, &[]),
        ("second", true, &["first active: false", "second active: true"]),
        ("shared", true, &["second active: false", "shared active: true"]),
        ("shared", false, &["shared active: true"]),
    ] {
        set_interest(&mut scenario, phone, session, is_active);
        assert_eq!(scenario.received(desktop), expected, "{session}: {is_active}");
    }
}

#[test]
fn only_a_desktop_receives_its_leases_when_it_registers() {
    for (target, expected) in [(DESKTOP, &["registered", "s active: true"][..]), (OTHER_PHONE, &["registered"])] {
        let mut scenario = Scenario::new();
        let phone = scenario.register_with(PHONE, |registration| registration.target = Some(target));
        set_interest(&mut scenario, phone, "s", true);

        let connection = scenario.register(target);
        assert_eq!(scenario.received(connection), expected);
    }
}

#[test]
fn only_an_accounts_further_updates_must_fit_its_share() {
    // The queued bytes must stay below four times the space that would remain.
    for (sizes, forwarded) in [([1_000, 1], &[1_000][..]), ([500, 374], &[500, 374]), ([500, 375], &[500])] {
        let mut scenario = Scenario::with_limits(DeviceLimits { waiting_bytes_max: 1_000, ..DeviceLimits::default() });
        let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
        set_interest(&mut scenario, phone, "s", true);
        let lease: Value = serde_json::from_str(&scenario.take_output(desktop)[0]).unwrap();

        for size in sizes {
            let authorization = lease["payload"]["authorizationGeneration"].as_str().unwrap().into();
            let head =
                UpdateMetadata { session: "s".into(), thread: None, authorization, order: (0, 0), snapshot: 0..0 };
            scenario.send(desktop, Content::Update(Box::new(head)), &"x".repeat(size));
        }
        assert_eq!(scenario.received(phone).iter().map(String::len).collect::<Vec<_>>(), forwarded);
    }
}
