//! Tests a guard on one core, with a real verifier thread and a clock that the test sets.

mod lapses;
mod limits;
mod policies;
mod resolution;
mod shared_token;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crossbeam_channel::{Receiver, unbounded};
use serde_json::Value;

use super::token_resolver::SharedAuth;
use super::{ClientGuard, Denial};
use crate::auth::Authority;
use crate::auth::client_usage::ClientUsage;
use crate::auth::policy::{AccessPolicy, ScopedToken};
use crate::auth::tests::fixture::{KEY, issuer_policy};
use crate::auth::verifier::VerifyQueue;
use crate::base::time::Now;
use crate::engine::service::{ConnId, CoreId};
use crate::ops::auth_settings::ClientLimits;
use crate::ops::metrics::Endpoint;
use crate::protocol::principal::TokenLapse;
use crate::protocol::simulation::outbox::SimOutbox;
use crate::wire::http1::RequestHead;

/// A request's method and endpoint.
type Route = (&'static str, Endpoint);

const STREAM: Route = ("GET", Endpoint::Stream);
const PUBLISH: Route = ("POST", Endpoint::Events);

fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 0 }
}

struct TestCore {
    guard: Box<ClientGuard>,
    out: SimOutbox<()>,
    link: Arc<SharedAuth>,
    wakes: Receiver<CoreId>,
}

impl TestCore {
    /// Starts a core that accepts the JWTs of [`KEY`], and has no limits.
    fn start() -> Self {
        Self::start_with(issuer_policy(|_| {}), None)
    }

    fn start_with(policy: AccessPolicy, address_connections: Option<usize>) -> Self {
        let usage = ClientUsage::new(ClientLimits { address_connections, ..ClientLimits::default() }, Arc::default());
        let authority = Arc::new(Authority::new(policy, Arc::new(usage)));
        let verifier = VerifyQueue::start(Arc::clone(&authority)).unwrap().into();
        let (wake, wakes) = unbounded();
        let link = Arc::new(SharedAuth { authority, verifier, wake: Box::new(move |core| _ = wake.send(core)) });
        Self { guard: ClientGuard::new(&link), out: SimOutbox::standalone(), link, wakes }
    }

    fn reload(&self, policy: AccessPolicy) {
        self.link.authority.update_policy(|_| Some(policy));
    }

    fn revoke_subject(&self, subject: &str) {
        self.reload(issuer_policy(|issuer| issuer.revoked_subjects = [subject.into()].into()));
    }

    /// Returns a valid JWT's token, without going through the guard.
    fn token(&self, claims: &Value) -> Arc<ScopedToken> {
        let authority = &self.link.authority;
        authority.policy().verify_jwt(KEY.sign(claims).as_bytes(), &authority.usage, 0, &mut |_| {}).unwrap()
    }

    fn register(&mut self, slot: u32, route: Route, token: Option<Arc<ScopedToken>>) -> Result<(), Denial> {
        let text = format!("{} / HTTP/1.1\r\nHost: x\r\n\r\n", route.0);
        let head = RequestHead::decode_whole(text.as_bytes()).unwrap();
        self.out.socket_or_new_stream(conn(slot));
        self.guard.register_request(&self.out, conn(slot), &head, Some(route.1), token)
    }

    /// Registers a request with a JWT that has these claims.
    fn admit(&mut self, slot: u32, route: Route, claims: &Value) {
        self.register(slot, route, Some(self.token(claims))).unwrap();
    }

    /// Runs one event loop iteration. Returns the slots to disconnect, which the guard then forgets.
    fn poll_at(&mut self, now_ms: u64) -> Vec<(u32, TokenLapse)> {
        self.out.now = Now(now_ms);
        self.out.time_of_day = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
        let lapsed = self.guard.resume_deferred_and_find_lapsed(&mut self.out);
        lapsed.iter().for_each(|(conn, _)| self.guard.on_closing(*conn));
        lapsed.into_iter().map(|(conn, lapse)| (conn.slot, lapse)).collect()
    }

    /// Waits for the verifier's next result. Returns the connections that the guard resumes.
    fn await_verifier(&mut self) -> Vec<ConnId> {
        self.wakes.recv_timeout(Duration::from_secs(60)).unwrap();
        self.poll_at(self.out.now.0);
        std::mem::take(&mut self.out.calls.as_mut().unwrap().resumed)
    }
}
