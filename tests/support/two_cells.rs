//! Two cells behind a proxy, between which a key can move.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::support::proxy::{Proxy, read_http_head};
use crate::support::temp_home::TOKEN;
use crate::support::*;

/// The map's value for a key that is moving.
pub const MOVING: &str = "west moving-to east by jwt:m";

/// The cells `west`, which is the default, and `east`, behind a proxy that routes `/k/acme/`.
pub struct TwoCells {
    pub west: Relay,
    pub east: Relay,
    map: PathBuf,
    proxy: Proxy,
    /// The proxy's map value for `acme`.
    route: Arc<Mutex<&'static str>>,
}

impl TwoCells {
    /// Starts the cells with `acme` in `west`.
    pub fn start() -> Self {
        let map = scratch_path("cells.map");
        fs::write(&map, "/ west\n").unwrap();
        let [west, east] = ["west", "east"].map(|cell| {
            Relay::start(|options| {
                options.token(TOKEN).env("AEP_CELL", cell).env("AEP_CELL_MAP", map.display());
                options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", scratch_directory(cell).display());
            })
        });

        let route = Arc::new(Mutex::new("west"));
        let (current, addresses) = (Arc::clone(&route), [west.address(), east.address()]);
        let proxy = Proxy::with_handler(move |mut client| {
            let head = read_http_head(&mut client.reader)?;
            let (line, headers) = head.split_once("\r\n").unwrap();
            let has_key = line.contains(" /k/acme/");
            let line = line.replacen(" /k/acme/", " /", 1);
            let key = if has_key { "aep-key: acme\r\n" } else { "" };
            // Only a connection's first request is routed.
            let close = if line.contains(" /socket") { "" } else { "Connection: close\r\n" };
            let cell = addresses[usize::from(has_key && *current.lock().unwrap() == "east")];
            client.forward_to_server(cell, format!("{line}\r\n{key}{close}{headers}").as_bytes())
        });
        Self { west, east, map, proxy, route }
    }

    /// Returns the proxy's URL with this path.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.proxy.address)
    }

    /// Gives `acme` this value in the relays' map, but not in the proxy's.
    pub fn reload_relays(&self, value: &str) {
        let next = self.map.with_extension("new");
        fs::write(&next, format!("/ west\nacme {value}\n")).unwrap();
        fs::rename(next, &self.map).unwrap();

        for relay in [&self.west, &self.east] {
            relay.signal("HUP");
            wait_until("the relay has the map", || {
                let owner = relay.get("/cells?key=acme").json();
                value.starts_with(owner["owner"].as_str().unwrap()) && owner["moving_to"].is_null() != (value == MOVING)
            });
        }
    }

    /// Makes the proxy send `acme` to this cell.
    pub fn reload_proxy(&self, cell: &'static str) {
        *self.route.lock().unwrap() = cell;
    }

    /// Gives `acme` to `east`, first in the relays and then in the proxy.
    pub fn assign_key_to_east(&self) {
        self.reload_relays("east");
        self.reload_proxy("east");
    }
}
