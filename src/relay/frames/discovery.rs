//! The discovery document and the relay's `hello`, which share their capabilities (docs/protocol-activity.md §4, §6.1).

/// The relay's agent name in its `hello`.
const AGENT: &str = "aep-relay";

fn write_capabilities(out: &mut String, buffer_events_max: usize) {
    use std::fmt::Write as _;
    let _ = write!(
        out,
        "{{\"filters\":[\"attr-match\"],\"replay\":{{\"buffer\":{buffer_events_max},\"all\":true}},\
         \"capture\":[\"none\",\"metadata\",\"redacted\",\"full\"],\"control\":{{\"accepts\":[]}},\"roster\":{{}},\
         \"experimental\":{{\"cursor\":{{\"version\":1}},\"history\":{{\"endpoint\":\"/history\"}}}}}}"
    );
}

/// Returns the discovery document as JSON.
#[must_use]
pub fn document(buffer_events_max: usize) -> String {
    let mut out = String::from(
        "{\"aep\":[\"0.1\"],\"role\":\"collector\",\
         \"endpoints\":{\"events\":\"/events\",\"stream\":\"/stream\",\"socket\":\"/socket\"},\"capabilities\":",
    );
    write_capabilities(&mut out, buffer_events_max);
    out.push('}');
    out
}

/// Returns the relay's `hello` as JSON. `instance` is hexadecimal, so it needs no escaping.
#[must_use]
pub fn hello(instance: &str, buffer_events_max: usize) -> String {
    let mut out = format!(
        "{{\"type\":\"hello\",\"versions\":[\"0.1\"],\"role\":\"both\",\
         \"identity\":{{\"agent\":\"{AGENT}\",\"instance\":\"{instance}\"}},\"capabilities\":"
    );
    write_capabilities(&mut out, buffer_events_max);
    out.push('}');
    out
}

#[cfg(test)]
mod tests {
    use super::{document, hello};

    #[test]
    fn document_and_hello_are_json_with_equal_capabilities() {
        let document: serde_json::Value = serde_json::from_str(&document(7)).unwrap();
        let hello: serde_json::Value = serde_json::from_str(&hello("ab12", 7)).unwrap();
        assert_eq!(document["capabilities"], hello["capabilities"]);
        assert_eq!(document["capabilities"]["replay"]["buffer"], 7);
        assert_eq!(hello["identity"]["instance"], "ab12");
    }
}
