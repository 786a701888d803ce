//! A cluster with a full index searches its stream only for a key that it has dropped, and reads each record once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use crate::cell_relay::*;
use crate::nats::{Nats, NatsProxy, session_subject};
use crate::support::*;

/// What a client keeps of its lists of one prefix.
#[derive(Default)]
struct KnownNames {
    last_records: BTreeMap<String, u64>,
    searched_to: u64,
}

impl KnownNames {
    /// Lists the prefix again. Returns all names, the least recently written first.
    fn update(&mut self, relay: &Relay, prefix: &str) -> Vec<String> {
        let searched_to = self.searched_to.to_string();
        let mut before = Some(String::new());
        while let Some(token) = before {
            let query = [
                ("erasable", "1"),
                ("copy", "1"),
                ("prefix", prefix),
                ("searched_to", &searched_to),
                ("before", &token),
            ];
            let page = relay.get(&path_with_query("/history", &query)).json();
            assert!(page.get("incomplete").is_none(), "{page}");

            for (index, name) in page["names"].as_array().unwrap().iter().enumerate() {
                let known = self.last_records.entry(name.as_str().unwrap().to_owned()).or_default();
                *known = page["last_records"][index].as_u64().unwrap_or(0).max(*known);
            }
            self.searched_to = self.searched_to.max(page["searched_to"].as_u64().unwrap_or(0));
            before = page["next"].as_str().map(String::from);
        }

        let mut names = Vec::from_iter(self.last_records.keys().cloned());
        names.sort_by_key(|name| self.last_records[name]);
        names
    }
}

fn publish_sessions(relay: &Relay, names: &[&str]) {
    names.iter().for_each(|name| relay.publish(&[event(name, 0).build()]));
}

/// Publishes enough sessions to displace all earlier ones from the index.
fn fill_index(relay: &Relay, key: &str) {
    let others = Vec::from_iter((0..1500).map(|number| event(&format!("{key}/{number}"), 0).build()));
    others.chunks(500).for_each(|batch| relay.publish(batch));
}

#[test]
#[ignore = "needs nats-server"]
fn a_key_costs_at_most_one_search_of_the_stream() {
    let nats = Nats::start();
    // Every search passes the record of another key's session, which nothing else reads again.
    let (deliveries, subject) = (Arc::new(AtomicUsize::new(0)), format!("MSG {} ", session_subject("filler/0")));
    let counter = Arc::clone(&deliveries);
    let link = NatsProxy::editing_lines(nats.address(), move |line| {
        counter.fetch_add(usize::from(line.contains(&subject)), Ordering::Relaxed);
        line.to_owned()
    });
    let settings = [("AEP_CLUSTER_COLD_BYTES", "3MiB"), ("AEP_MAX_SESSIONS", "2")];
    let cells = [(); 2].map(|()| CellRelay::start_in_cluster(&link.url(), WEST, &settings));
    let [first, second] = [&cells[0].relay, &cells[1].relay];

    publish_sessions(first, &["acme/c", "acme/a", "acme/b"]);
    fill_index(first, "filler");
    publish_sessions(first, &["recent/b", "recent/c", "recent/a", "acme/new"]);
    first.publish(&[event("acme/a", 1).build()]);
    second.get("/history?session=acme/new");
    cells[0].wait_for_capacity("a search is reported", |capacity| capacity["search_records"].as_u64() > Some(500));
    let searches = || deliveries.swap(0, Ordering::Relaxed);
    searches();

    let replay = |parameters: &[(&str, &str)]| {
        let session = |message: Message| message.json()["session"].as_str().unwrap().to_owned();
        Vec::from_iter(Sse::replay(second, parameters).into_iter().map(session))
    };
    assert_eq!(KnownNames::default().update(first, "recent/"), ["recent/b", "recent/c", "recent/a"]);
    assert_eq!(replay(&[("prefix", "recent/")]), ["recent/b", "recent/c", "recent/a"]);
    assert!(KnownNames::default().update(first, "absent/").is_empty() && replay(&[("prefix", "absent/")]).is_empty());
    assert_eq!(searches(), 0, "the index has dropped no session of these keys");

    let mut known = KnownNames::default();
    assert_eq!(known.update(first, "acme/"), ["acme/c", "acme/b", "acme/new", "acme/a"]);
    assert_eq!(searches(), 1);

    let named = json!({"session": ["acme/a", "acme/b"]}).to_string();
    assert_eq!(replay(&[("prefix", "acme/"), ("filter", &named)]), ["acme/b", "acme/a", "acme/a"]);
    assert_eq!(second.get("/history?copy=1&session=acme/c").json()["events"].as_array().unwrap().len(), 1);
    assert_eq!(second.get("/questions?prefix=acme/").status, 200);
    publish_sessions(first, &["acme/unseen"]);
    fill_index(first, "later");
    assert_eq!(known.update(second, "acme/"), ["acme/c", "acme/b", "acme/new", "acme/a", "acme/unseen"]);
    assert_eq!(searches(), 0, "the first search has covered those records");

    // A prefix whose sessions have been dropped, or that spans keys, is still replayed in full.
    assert_eq!(replay(&[("prefix", "recent/")]).len(), 3);
    assert_eq!(replay(&[("prefix", "ac")]).len(), 6);
    let beyond_the_stream = first.get("/history?erasable=1&prefix=acme/&searched_to=99999999");
    assert_eq!(beyond_the_stream.json()["incomplete"], true);
}
