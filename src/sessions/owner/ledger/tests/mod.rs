//! Tests of a ledger on a store that works only when stepped.

mod commits;
mod fingerprints;
mod reads;

use std::time::{Duration, SystemTime};

use super::*;
use crate::base::time::Now;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::sessions::event::{EventReader, TypeRule};
use crate::sessions::mail::SessionMail;
use crate::store::{SteppedStore, StoreResponse};

const CORE: CoreId = CoreId(0);
const START: Moment = Moment { now: Now(0), time: SystemTime::UNIX_EPOCH };
const SESSION: SessionRef = SessionRef { slot: 0, generation: 0 };

fn ledger_and_store() -> (Ledger, SteppedStore) {
    let store = SteppedStore::new();
    (Ledger::new(CORE, store.store_handle()), store)
}

fn shared_state(cores: usize) -> SessionsShared {
    let mut shared = SessionsShared::new(Limits::default(), TypeRule::Standard, cores, Metrics::new(cores));
    shared.dedup.window = Duration::from_secs(60);
    shared
}

/// Commits, and returns whether the store received anything.
fn commit_reaches_store(ledger: &mut Ledger, store: &mut SteppedStore) -> bool {
    ledger.commit();
    !store.step(usize::MAX).is_empty()
}

fn post_ref(number: u64) -> PostRef {
    PostRef { core: CORE, post: Some(number) }
}

/// Returns an event that expires one second after 1970 began.
pub(super) fn expiring_event() -> Arc<SessionEvent> {
    let line = br#"{"aep_version":"0.1","id":"e1","type":"task.started","source":"agent:a","payload":{},
                    "created_at":"1970-01-01T00:00:00Z","expires_at":"1970-01-01T00:00:01Z"}"#;
    Arc::new(EventReader::new(TypeRule::Standard).read(line).unwrap())
}
