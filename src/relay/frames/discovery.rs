//! The discovery document and the relay's `hello`, which share their capabilities
//! (docs/reference/protocol-activity.md §4, §6.1).

/// The relay's agent name in its `hello`.
const AGENT: &str = "aep-relay";

/// The `replay.buffer` of a store that limits bytes and age, but not the number of events. AEP requires a number, and
/// this one fits a client's 32-bit integer.
const UNLIMITED_EVENTS: usize = i32::MAX as usize;

/// The store that determines how far back a replay reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdvertisedStore {
    Memory { session_events_max: usize },
    Disk,
    Cluster,
}

fn write_capabilities(out: &mut String, store: AdvertisedStore) {
    use std::fmt::Write as _;
    let buffer_events_max = match store {
        AdvertisedStore::Memory { session_events_max } => session_events_max,
        AdvertisedStore::Disk | AdvertisedStore::Cluster => UNLIMITED_EVENTS,
    };
    let indexed = if store == AdvertisedStore::Disk { ",\"indexed\":true" } else { "" };
    let _ = write!(
        out,
        "{{\"filters\":[\"attr-match\"],\"replay\":{{\"buffer\":{buffer_events_max},\"all\":true}},\
         \"capture\":[\"none\",\"metadata\",\"redacted\",\"full\"],\"control\":{{\"accepts\":[]}},\"roster\":{{}},\
         \"experimental\":{{\"cursor\":{{\"version\":1}},\"history\":{{\"endpoint\":\"/history\"{indexed}}},\
         \"questions\":{{\"endpoint\":\"/questions\"}},\"viewers\":{{\"endpoint\":\"/viewers\"}}}}}}"
    );
}

/// Returns the discovery document as JSON.
#[must_use]
pub(crate) fn discovery_document(store: AdvertisedStore) -> String {
    let mut out = String::from(
        "{\"aep\":[\"0.1\"],\"role\":\"collector\",\
         \"endpoints\":{\"events\":\"/events\",\"stream\":\"/stream\",\"socket\":\"/socket\"},\"capabilities\":",
    );
    write_capabilities(&mut out, store);
    out.push('}');
    out
}

/// Returns the relay's `hello` as JSON. `instance` is hexadecimal, so it needs no escaping.
#[must_use]
pub(crate) fn hello_json(instance: &str, store: AdvertisedStore) -> String {
    let mut out = format!(
        "{{\"type\":\"hello\",\"versions\":[\"0.1\"],\"role\":\"both\",\
         \"identity\":{{\"agent\":\"{AGENT}\",\"instance\":\"{instance}\"}},\"capabilities\":"
    );
    write_capabilities(&mut out, store);
    out.push('}');
    out
}

#[cfg(test)]
mod tests {
    use super::{AdvertisedStore, discovery_document, hello_json};

    #[test]
    fn document_and_hello_are_json_with_equal_capabilities() {
        let store = AdvertisedStore::Memory { session_events_max: 7 };
        let document: serde_json::Value = serde_json::from_str(&discovery_document(store)).unwrap();
        let hello: serde_json::Value = serde_json::from_str(&hello_json("ab12", store)).unwrap();
        assert_eq!(document["capabilities"], hello["capabilities"]);
        assert_eq!(document["capabilities"]["replay"]["buffer"], 7);
        assert_eq!(hello["identity"]["instance"], "ab12");
    }
}
