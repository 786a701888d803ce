//! Tests the gateway's guard for a protocol that knows nothing of grants.

use std::sync::Arc;

use super::stub_protocols::Chat;
use crate::engine::service::{ConnId, Verdict};
use crate::gateway::protocol_dispatch::OneOf;
use crate::gateway::{DisabledProtocol, Protocols};
use crate::protocol::Request;
use crate::protocol::principal::{Principal, TenantGrant};
use crate::protocol::simulation::outbox::SimOutbox;
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

#[test]
fn a_protocol_that_enforces_no_grants_never_sees_a_scoped_token() {
    let head = RequestHead::decode_whole(b"GET /chat HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let request = Request { head: &head, target: Target::parse(head.target), segment: None, is_foreign: false };
    let scoped = Arc::new(Principal {
        name: "token:reader".into(),
        inspect: true,
        tenants: TenantGrant::NONE,
        activity: Arc::new(()),
        account: None,
        usage: Arc::default(),
        address_rate: None,
    });

    // 426 is the protocol's own response to a request without an upgrade.
    for (principal, status) in [(None, 426), (Some(&scoped), 403)] {
        let mut protocols = Protocols::new(Chat::default(), DisabledProtocol, DisabledProtocol);
        let conn = ConnId { slot: 0, generation: 0 };
        let verdict = protocols.on_request(&mut SimOutbox::standalone(), conn, OneOf::First(()), &request, principal);
        assert!(matches!(&verdict, Verdict::Respond(response) if response.status == status), "{verdict:?}");
    }
}
