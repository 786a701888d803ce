//! Tests when the guard ends the connections whose tokens have lapsed.

use serde_json::json;

use super::{PUBLISH, STREAM, TestCore, conn};
use crate::base::time::Deadline;
use crate::gateway::client_guard::CHECKS_PER_ITERATION;
use crate::protocol::principal::TokenLapse::{Expired, Revoked};
use crate::protocol::simulation::socket::SocketKind;

#[test]
fn each_stream_ends_at_the_first_check_after_its_token_expires() {
    let mut core = TestCore::start();
    assert_eq!(core.guard.next_deadline(), None);
    core.admit(0, STREAM, &json!({"exp": 2}));
    core.admit(1, STREAM, &json!({"exp": 1}));

    assert_eq!(core.poll_at(999), []);
    assert_eq!(core.guard.next_deadline(), Some(Deadline(1249)));
    assert_eq!(core.poll_at(1249), [(1, Expired)]);
    assert_eq!(core.poll_at(2000), [(0, Expired)]);
}

#[test]
fn a_revocation_ends_only_the_streams_of_its_subject_without_waiting_for_a_check() {
    let mut core = TestCore::start();
    core.admit(0, STREAM, &json!({"sub": "ann"}));
    core.admit(1, STREAM, &json!({"sub": "bob"}));
    core.admit(2, PUBLISH, &json!({"sub": "ann"}));
    core.register(3, STREAM, None).unwrap();
    assert_eq!(core.poll_at(0), []);

    core.revoke_subject("ann");

    assert_eq!(core.poll_at(0), [(0, Revoked)]);
}

#[test]
fn a_lapsed_stream_ends_only_once_its_response_has_begun() {
    let mut core = TestCore::start();
    core.admit(0, STREAM, &json!({}));
    core.out.socket_or_new_stream(conn(0)).kind = SocketKind::Http;
    core.revoke_subject("ann");
    assert_eq!(core.poll_at(0), []);

    core.out.socket_or_new_stream(conn(0)).kind = SocketKind::Stream;

    assert_eq!(core.poll_at(250), [(0, Revoked)]);
}

#[test]
fn a_long_scan_continues_at_once_and_finishes_before_the_next_begins() {
    let mut core = TestCore::start();
    core.admit(0, STREAM, &json!({"sub": "bob"}));
    core.admit(CHECKS_PER_ITERATION, STREAM, &json!({"exp": 1}));

    assert_eq!(core.poll_at(1000), []);
    assert_eq!(core.guard.next_deadline(), Some(Deadline(0)));

    core.revoke_subject("bob");
    assert_eq!(core.poll_at(1000), [(CHECKS_PER_ITERATION, Expired)]);
    assert_eq!(core.poll_at(1000), [(0, Revoked)]);
}

#[test]
fn a_stream_that_moves_between_cores_still_ends_when_its_token_lapses() {
    for (revoked, now_ms, lapse) in [("ann", 250, Revoked), ("bob", 1000, Expired)] {
        let [mut source, mut target] = [TestCore::start(), TestCore::start()];
        source.admit(0, STREAM, &json!({"sub": "ann", "exp": 1}));
        let access = source.guard.detach_for_move(conn(0)).unwrap();

        // The target scans for this revocation while the stream is on neither core.
        target.revoke_subject(revoked);
        assert_eq!(target.poll_at(0), []);
        target.guard.attach_after_move(&mut target.out, conn(5), access);

        assert_eq!(target.poll_at(now_ms), [(5, lapse)]);
    }
}
