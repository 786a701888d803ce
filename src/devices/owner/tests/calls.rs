//! Tests of the calls and replies that are forwarded or refused.

use std::time::Duration;

use super::*;
use crate::devices::owner::calls::Calls;

#[test]
fn a_call_id_is_refused_until_its_call_has_timed_out() {
    let limits = DeviceLimits { call_time: Duration::from_secs(10), ..DeviceLimits::default() };
    let mut scenario = Scenario::with_limits(limits);
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.call(phone, 1);

    scenario.advance_to(9_999);
    scenario.call(phone, 1);
    assert_eq!(scenario.received(phone), ["A call with this id is already in progress"]);
    assert_eq!(scenario.received(desktop), ["call"]);

    scenario.advance_to(10_000);
    scenario.call(phone, 1);
    assert_eq!(scenario.received(desktop), ["call"]);
}

#[test]
fn a_reply_is_ignored_if_it_names_another_phone_or_its_call_has_ended() {
    let mut scenario = Scenario::new();
    let [desktop, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.call(phone, 1);

    for (addressee, is_final, is_forwarded) in
        [(OTHER_PHONE, true, false), (PHONE, false, true), (PHONE, true, true), (PHONE, true, false)]
    {
        let route = Some(scenario.shared.route_tag(scenario.user, addressee));
        let reply = Content::Reply { id: call_id(1), is_final, route };
        assert_eq!(scenario.send(desktop, reply, "reply"), is_forwarded);
        assert_eq!(scenario.received(phone).len(), usize::from(is_forwarded));
    }
}

#[test]
fn frames_from_a_replaced_connection_are_ignored() {
    let mut scenario = Scenario::new();
    let [replaced] = scenario.connect([DESKTOP]);
    scenario.advance_to(1_000);
    let [current, phone] = scenario.connect([DESKTOP, PHONE]);
    scenario.call(phone, 1);

    assert!(scenario.send(replaced, Content::Event, "old event"));
    assert!(!scenario.send(replaced, final_reply(1), "old reply"));
    assert!(scenario.send(current, Content::Event, "event"));
    assert!(scenario.send(current, final_reply(1), "reply"));
    assert_eq!(scenario.received(phone), ["event", "reply"]);
}

#[test]
fn only_the_connection_that_received_a_call_can_answer_or_interrupt_it() {
    let [old, new] = [0, 1].map(|generation| Address { core: CoreId(0), conn: ConnId { slot: 0, generation } });
    let other_desktop = DeviceId(Uuid::max());
    let mut calls = Calls::default();
    for (id, desktop) in [(1, (DESKTOP, old)), (2, (DESKTOP, new)), (3, (other_desktop, old))] {
        calls.begin((PHONE, call_id(id)), desktop, Now(0), &DeviceLimits::default());
    }

    assert_eq!(calls.match_reply(Now(0), (DESKTOP, new), call_id(1), false, |_| true), None);
    assert_eq!(calls.match_reply(Now(0), (DESKTOP, old), call_id(1), false, |_| true), Some(PHONE));
    assert_eq!(calls.interrupt(Now(0), DESKTOP, old), [(PHONE, call_id(1))]);
}
