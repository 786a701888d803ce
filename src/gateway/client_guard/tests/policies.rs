//! Tests which requests of a token give way when memory for output is short.

use serde_json::json;

use super::TestCore;
use crate::engine::service::ClientPolicy::{Limited, Trusted};
use crate::gateway::client_guard::client_policy::policy_for_request;
use crate::ops::metrics::Endpoint;

#[test]
fn every_read_of_a_token_for_some_sessions_is_limited() {
    let core = TestCore::start();
    let [tenant, operator] = [json!([{"filter": {"session": "ann/*"}}]), json!(true)]
        .map(|read| core.token(&json!({"aep": {"read": read}})));

    for endpoint in [Endpoint::Stream, Endpoint::Socket, Endpoint::History, Endpoint::Questions, Endpoint::Viewers] {
        assert_eq!(policy_for_request(&tenant.principal, Some(endpoint)), Limited, "{endpoint:?}");
        assert_eq!(policy_for_request(&operator.principal, Some(endpoint)), Trusted, "{endpoint:?}");
    }
    assert_eq!(policy_for_request(&tenant.principal, Some(Endpoint::Events)), Trusted);
    assert_eq!(policy_for_request(&tenant.principal, None), Trusted);
}
