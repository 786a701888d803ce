//! Tests of disconnects, and of the connections that a deletion, a revocation or a disabled device closes.

use super::*;
use crate::store::accounts::rows::Presence;

type Action = fn(&mut Scenario);

const DELETE: Action = |scenario| scenario.delete(DESKTOP);
const DISABLE: Action = |scenario| scenario.set_relay_enabled(DESKTOP, false);
const REVOKE: Action = |scenario| scenario.revoke(scenario.caller);

#[test]
fn a_throttled_registration_is_closed_with_its_device_or_credential() {
    for (close, expected) in [(DELETE, "closed: Forgotten"), (DISABLE, "closed: Disabled"), (REVOKE, "closed: Revoked")]
    {
        let mut scenario = Scenario::new();
        let [_, throttled] = scenario.connect([DESKTOP, DESKTOP]);

        close(&mut scenario);
        scenario.advance_to(1_000);
        assert_eq!(scenario.received(throttled), [expected]);
    }
}

#[test]
fn disabling_a_device_closes_only_its_own_connection_and_listeners() {
    let mut scenario = Scenario::new();
    let key = scenario.issue_key(READ_ONLY);
    let listener = scenario.register_as(DESKTOP, key);
    let phone_listener = scenario.register_as(PHONE, key);
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);

    scenario.set_relay_enabled(DESKTOP, true);
    assert_eq!(scenario.received(desktop), NOTHING);

    scenario.set_relay_enabled(DESKTOP, false);
    assert_eq!(scenario.received(desktop), ["closed: Disabled"]);
    assert_eq!(scenario.received(listener), ["closed: Disabled"]);
    assert_eq!(scenario.received(phone), NOTHING);
    assert_eq!(scenario.received(phone_listener), NOTHING);
}

#[test]
fn a_revocation_spares_the_connection_or_registration_that_has_another_credential() {
    let mut scenario = Scenario::new();
    let key = scenario.issue_key(Scopes::ALL);
    let connected_with_key = scenario.register_as(PHONE, key);
    let [throttled, connected] = scenario.connect([PHONE, OTHER_PHONE]);
    let throttled_with_key = scenario.register_as(OTHER_PHONE, key);

    scenario.revoke(key);
    assert_eq!(scenario.received(connected_with_key), ["closed: Revoked"]);
    assert_eq!(scenario.received(throttled_with_key), ["closed: Revoked"]);

    scenario.advance_to(1_000);
    assert_eq!(scenario.received(throttled), ["registered"]);
    assert_eq!(scenario.received(connected), NOTHING);
}

#[test]
fn a_delete_request_unlinks_a_device_that_was_found_or_is_still_connected() {
    for (device, is_found, expected) in [
        (OTHER_PHONE, true, &["device-unlinked"][..]),
        (OTHER_PHONE, false, &[]),
        (PHONE, false, &["device-unlinked", "closed: Forgotten"]),
    ] {
        let mut scenario = Scenario::new();
        let [phone] = scenario.connect([PHONE]);

        scenario.finish_request(RequestKind::Forget(device), &AccountQueryResult::Found(is_found));
        assert_eq!(scenario.received(phone), expected, "{device}, found: {is_found}");
    }
}

#[test]
fn a_closing_desktop_gets_no_calls_and_counts_as_reconnecting_unless_it_was_deleted() {
    for (closes, call_error, status) in [
        ([DISABLE, DISABLE], "Desktop is reconnecting", &["reconnecting"][..]),
        ([DISABLE, DELETE], "Desktop is offline", &[]),
        ([DELETE, DISABLE], "Desktop is offline", &[]),
    ] {
        let mut scenario = Scenario::new();
        let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
        closes.iter().for_each(|close| close(&mut scenario));
        scenario.discard_output();

        scenario.call(phone, 1);
        assert_eq!(scenario.received(phone), [call_error]);

        scenario.disconnect(desktop);
        assert_eq!(scenario.received(phone), status);
    }
}

#[test]
fn the_open_calls_of_a_deleted_desktop_fail_when_it_disconnects() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.call(phone, 1);

    scenario.delete(DESKTOP);
    scenario.disconnect(desktop);
    assert_eq!(scenario.received(phone), ["device-unlinked", "Desktop is reconnecting"]);
}

#[test]
fn deleting_a_desktop_ends_its_grace_period() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.disconnect(desktop);

    scenario.delete(DESKTOP);
    scenario.call(phone, 1);
    assert_eq!(scenario.received(phone), ["reconnecting", "device-unlinked", "Desktop is offline"]);
}

#[test]
fn a_device_that_is_added_again_can_register_before_its_deleted_connection_has_closed() {
    let mut scenario = Scenario::new();
    let [deleted] = scenario.connect([PHONE]);
    scenario.delete(PHONE);
    let throttled = scenario.register(PHONE);

    scenario.disconnect(deleted);
    scenario.advance_to(1_000);
    assert_eq!(scenario.received(throttled), ["registered"]);
}

#[test]
fn a_desktop_that_has_reconnected_stays_connected_when_its_grace_period_ends() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.disconnect(desktop);
    scenario.advance_to(1_000);
    scenario.register(DESKTOP);

    scenario.advance_to(90_000);
    assert_eq!(scenario.received(phone), ["reconnecting", "connected"]);
}

#[test]
fn a_phone_goes_offline_at_once_and_without_a_broadcast() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);

    scenario.disconnect(phone);
    assert_eq!(scenario.stored(PHONE).presence, Presence::Offline);
    assert_eq!(scenario.received(desktop), NOTHING);
}
