//! Tests which requests count towards the connection and rate limits, and how they are refused.

use serde_json::json;

use super::{PUBLISH, STREAM, TestCore, conn};
use crate::auth::policy::AccessPolicy;
use crate::auth::tests::fixture::{issuer_policy, try_policy};
use crate::base::time::Now;
use crate::gateway::client_guard::{ClientGuard, Denial};
use crate::ops::auth_settings::PrincipalLimits;
use crate::ops::metrics::Endpoint;
use crate::protocol::AccessRefusal;
use crate::protocol::body::BodyKind;
use crate::wire::http1::response_value::json_response;

/// Returns the setting that a refusal names, or `None` if the request is admitted.
fn exceeded_limit(result: Result<(), Denial>) -> Option<&'static str> {
    let AccessRefusal::OverLimit(detail) = result.err()?.0 else { panic!("the refusal is not about a limit") };
    detail.split(':').next()
}

fn upload_two_lines(core: &mut TestCore) -> Result<(), Denial> {
    core.guard.recheck_token_and_charge_body(&core.out, conn(0), BodyKind::Lines.to_body_callback_tag(), b"{}\n{}")
}

#[test]
fn a_guard_exists_only_for_scoped_tokens_or_an_address_limit() {
    for (policy, address_connections, is_needed) in [
        (AccessPolicy::default(), None, false),
        (AccessPolicy::default(), Some(1), true),
        (issuer_policy(|_| {}), None, true),
        (try_policy(&[("name", "secret", "{}")], &[]).unwrap(), None, true),
    ] {
        let core = TestCore::start_with(policy, address_connections);
        assert_eq!(ClientGuard::new_if_needed(&core.link).is_some(), is_needed);
    }
}

#[test]
fn only_streams_and_websockets_count_towards_the_address_limit() {
    let mut core = TestCore::start_with(AccessPolicy::default(), Some(1));
    core.register(0, STREAM, None).unwrap();

    for (route, expected) in [
        (STREAM, Some("AEP_ADDRESS_CONNECTIONS")),
        (("GET", Endpoint::Socket), Some("AEP_ADDRESS_CONNECTIONS")),
        (("GET", Endpoint::DeviceSocket), Some("AEP_ADDRESS_CONNECTIONS")),
        (("GET", Endpoint::SessionEvents), Some("AEP_ADDRESS_CONNECTIONS")),
        (("POST", Endpoint::SessionEvents), None),
        (("GET", Endpoint::Metrics), None),
    ] {
        assert_eq!(exceeded_limit(core.register(1, route, None)), expected, "{route:?}");
    }

    core.guard.on_closing(conn(0));
    assert!(core.register(1, STREAM, None).is_ok());
}

#[test]
fn only_bodies_of_events_are_charged_and_a_refusal_names_the_exceeded_rate() {
    let events = |count| PrincipalLimits { events: Some(count), ..PrincipalLimits::default() };
    let bytes = |count| PrincipalLimits { bytes: Some(count), ..PrincipalLimits::default() };

    for (route, limits, expected) in [
        (PUBLISH, events(3), None),
        (PUBLISH, events(2), Some("AEP_PRINCIPAL_RATE")),
        (PUBLISH, bytes(6), None),
        (PUBLISH, bytes(5), Some("AEP_PRINCIPAL_BYTE_RATE")),
        (("POST", Endpoint::SessionAdmin), events(1), None),
    ] {
        let mut core = TestCore::start();
        core.link.authority.usage.principals.set_limits(limits, [].into());
        core.admit(0, route, &json!({}));
        upload_two_lines(&mut core).unwrap();

        assert_eq!(core.guard.is_over_rate(conn(0), Now(0)), expected.is_some(), "{limits:?}");
        assert_eq!(exceeded_limit(upload_two_lines(&mut core)), expected, "{limits:?}");
    }
}

#[test]
fn a_denial_replaces_only_its_own_header() {
    let headers = [("retry-after", "9".into()), ("vary", "origin".into())].into_iter().collect();

    let response = Denial::over_limit("full", 1001).into_response(|_| json_response(429, headers, Vec::new()));

    let values = |name| Vec::from_iter(response.fields.iter().filter(|field| field.0 == name).map(|field| &*field.1));
    assert_eq!(values("retry-after"), ["2"]);
    assert_eq!(values("vary"), ["origin"]);
}
