//! Tests of how state changes are broadcast, saved and retried.

use super::*;
use crate::base::time::Deadline;
use crate::devices::owner::SAVE_RETRIES_MAX;
use crate::store::accounts::query::AccountQueryError;
use crate::store::accounts::rows::DeviceStateChange;

fn set_directory(scenario: &mut Scenario, from: Connection, of: DeviceId, name: &str) {
    scenario.send(
        from,
        Content::StateChange(Some(of), DeviceStateChange::ProjectDirectory(Some(name.to_owned()))),
        name,
    );
}

#[test]
fn overlapping_changes_are_all_broadcast_once_they_are_saved() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);

    set_directory(&mut scenario, desktop, DESKTOP, "older");
    set_directory(&mut scenario, desktop, DESKTOP, "newer");
    assert_eq!(scenario.received(phone), NOTHING);

    scenario.run_queries();
    assert_eq!(scenario.received(phone), ["older", "newer"]);
}

#[test]
fn a_broadcast_names_the_sender_only_if_the_change_names_no_device() {
    for (named, expected) in [(None, PHONE), (Some(DESKTOP), DESKTOP)] {
        let mut scenario = Scenario::new();
        let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
        let frame = |device: Option<DeviceId>| {
            serde_json::json!({"payload": {"deviceId": device.map(|id| id.to_string())}}).to_string()
        };

        scenario.send(phone, Content::StateChange(named, DeviceStateChange::Visible(true)), &frame(named));
        scenario.run_queries();
        assert_eq!(scenario.received(desktop), [frame(Some(expected))]);
    }
}

#[test]
fn only_a_desktop_that_hides_itself_is_closed() {
    for (sender, changed, is_visible, is_closed) in [
        (DESKTOP, DESKTOP, false, true),
        (DESKTOP, DESKTOP, true, false),
        (OTHER_PHONE, DESKTOP, false, false),
        (PHONE, PHONE, false, false),
    ] {
        let mut scenario = Scenario::new();
        let connections = scenario.connect([DESKTOP, PHONE, OTHER_PHONE]);
        let [from, of] = [sender, changed].map(|id| connections.into_iter().find(|one| one.device == id).unwrap());

        scenario.send(from, Content::StateChange(Some(changed), DeviceStateChange::Visible(is_visible)), "change");
        scenario.run_queries();
        let received = scenario.received(of);
        assert_eq!(received == ["closed: Hidden"], is_closed, "{sender} changed {changed}: {received:?}");
        assert!(received.len() <= 1, "{received:?}");
    }
}

#[test]
fn failed_saves_are_retried_in_one_limited_batch_per_second() {
    let mut scenario = Scenario::new();
    let [phone] = scenario.connect([PHONE]);
    let sweep = scenario.owner.next_deadline();

    scenario.accounts.inject_error(Some(AccountQueryError::Query));
    for number in 0..=SAVE_RETRIES_MAX as u64 {
        scenario.advance_to(number);
        set_directory(&mut scenario, phone, DeviceId(Uuid::from_u128(number.into())), "directory");
        scenario.run_queries();
    }
    scenario.accounts.inject_error(None);

    assert_eq!(scenario.advance_to(999), 0);
    assert_eq!(scenario.advance_to(1_000), SAVE_RETRIES_MAX);
    assert_eq!(scenario.owner.next_deadline(), Some(Deadline(2_000)));
    assert_eq!(scenario.advance_to(2_000), 1);
    assert_eq!(scenario.owner.next_deadline(), sweep);
}

#[test]
fn above_the_limit_a_failed_save_is_retried_only_if_it_replaces_a_kept_one() {
    let mut scenario = Scenario::with_limits(DeviceLimits { devices_max: 1, ..DeviceLimits::default() });
    let [phone] = scenario.connect([PHONE]);

    scenario.accounts.inject_error(Some(AccountQueryError::Query));
    for (device, name) in [(PHONE, "older"), (DESKTOP, "above the limit"), (PHONE, "newer")] {
        set_directory(&mut scenario, phone, device, name);
        scenario.run_queries();
    }
    scenario.accounts.inject_error(None);

    scenario.advance_to(1_000);
    assert_eq!(scenario.stored(PHONE).project_directory.as_deref(), Some("newer"));
    assert_eq!(scenario.stored(DESKTOP).project_directory, None);
}
