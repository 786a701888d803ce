//! Tests when the connections of a replaced shared token end.

use super::conn;
use crate::base::time::Deadline;
use crate::gateway::client_guard::CHECKS_PER_ITERATION;
use crate::gateway::shared_token_users::SharedTokenUsers;
use crate::protocol::simulation::outbox::SimOutbox;
use crate::protocol::simulation::socket::SocketKind;

#[test]
fn a_connection_from_another_core_ends_only_if_its_token_is_older() {
    let out = SimOutbox::<()>::standalone();
    let mut users = SharedTokenUsers::new(1);
    (0..3).for_each(|version| users.attach_after_move(conn(version), version));
    assert_eq!(users.take_revoked(&out), [conn(0)]);

    users.on_reload(1);
    assert_eq!(users.next_deadline(), None);

    users.on_reload(2);
    assert_eq!(users.take_revoked(&out), [conn(1)]);
    assert_eq!(users.next_deadline(), None);
}

#[test]
fn a_stream_that_begins_after_its_token_was_replaced_ends_at_the_next_check() {
    let mut out = SimOutbox::<()>::standalone();
    out.socket_or_new_stream(conn(0)).kind = SocketKind::Http;
    let mut users = SharedTokenUsers::new(1);
    users.attach_after_move(conn(0), 0);
    assert_eq!(users.take_revoked(&out), []);
    assert_eq!(users.next_deadline(), Some(Deadline(250)));

    out.socket_or_new_stream(conn(0)).kind = SocketKind::Stream;
    out.advance_time(250);

    assert_eq!(users.take_revoked(&out), [conn(0)]);
}

#[test]
fn a_replacement_during_a_long_scan_causes_another_scan() {
    let out = SimOutbox::<()>::standalone();
    let mut users = SharedTokenUsers::new(1);
    users.attach_after_move(conn(0), 1);
    users.attach_after_move(conn(CHECKS_PER_ITERATION), 0);
    assert_eq!(users.take_revoked(&out), []);

    users.on_reload(2);

    assert_eq!(users.take_revoked(&out), [conn(CHECKS_PER_ITERATION)]);
    assert_eq!(users.take_revoked(&out), [conn(0)]);
}
