//! A relay of the cell `west` with a map of its own, for the tests of what `/cells` reports.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use crate::support::*;

pub const WEST: &str = "west";
pub const MOVING: &str = "west moving-to east by token:mover";

pub struct CellRelay {
    pub relay: Relay,
    map: PathBuf,
}

impl CellRelay {
    /// Starts a relay whose map has this value for the key `acme`.
    pub fn start(value: &str, configure: impl FnOnce(&mut Options)) -> Self {
        let map = scratch_path("cells.map");
        fs::write(&map, format!("/ west\nacme {value}\n")).unwrap();
        let relay = Relay::start(|options| {
            configure(options.token("sesame").env("AEP_CELL", WEST).env("AEP_CELL_MAP", map.display()))
        });
        Self { relay, map }
    }

    #[cfg(feature = "cluster")]
    pub fn start_in_cluster(nats_url: &str, value: &str, settings: &[(&str, &str)]) -> Self {
        Self::start(value, |options| crate::nats::set_cluster_options(options, nats_url, settings))
    }

    /// Loads a map with this value for `acme`.
    pub fn load(&self, value: &str) {
        let next = self.map.with_extension("new");
        fs::write(&next, format!("/ west\nacme {value}\n")).unwrap();
        fs::rename(next, &self.map).unwrap();
        self.relay.signal("HUP");

        wait_until("the relay has the map", || {
            let report = self.report();
            value.starts_with(report["owner"].as_str().unwrap()) && report["moving_to"].is_null() != (value == MOVING)
        });
    }

    pub fn report(&self) -> Value {
        self.relay.get("/cells?key=acme").json()
    }

    /// Waits until the store's reported capacity satisfies `condition`, and returns it.
    #[track_caller]
    pub fn wait_for_capacity(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut capacity = Value::Null;
        wait_until(what, || {
            capacity = self.report()["store"]["capacity"].take();
            !capacity.is_null() && condition(&capacity)
        });
        capacity
    }
}
