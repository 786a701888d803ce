//! A relay that keeps its address and its snapshot across restarts, with a direct route and a route through Caddy.

use std::fs;
use std::path::{Path, PathBuf};

use crate::default_proxies::DefaultProxy;
use crate::support::port::free_port;
use crate::support::proxy::Proxy;
use crate::support::*;

/// The largest request body. A consumer's queue holds 64 KiB more.
pub const BODY_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub struct RestartableRelay {
    pub relay: Relay,
    pub direct: Proxy,
    pub proxied: Proxy,
    pub compression: &'static str,
    port: u16,
    directory: PathBuf,
    _caddy: DefaultProxy,
}

impl RestartableRelay {
    pub fn start(compression: &'static str) -> Self {
        let port = free_port();
        let directory = scratch_directory("cursors");
        let relay = start_relay(compression, port, &directory);
        let caddy = DefaultProxy::start_caddy(&relay);
        let direct = Proxy::with_small_buffer(relay.address());
        let proxied = Proxy::with_small_buffer(caddy.address());
        Self { relay, direct, proxied, compression, port, directory, _caddy: caddy }
    }

    /// Returns a description and the URL of each route.
    pub fn direct_and_proxied_urls(&self) -> [(String, String); 2] {
        [("directly", &self.direct), ("through Caddy", &self.proxied)].map(|(route, wire)| {
            (format!("{route}, compression {}", self.compression), format!("http://{}", wire.address))
        })
    }

    pub const fn fault_proxies(&self) -> [&Proxy; 2] {
        [&self.direct, &self.proxied]
    }

    /// Starts the stopped relay again. No client can reconnect until `events` have been published.
    pub fn restart(&mut self, events: &[String]) {
        self.proxied.simulate_outage(|| {
            self.relay = start_relay(self.compression, self.port, &self.directory);
            self.relay.publish(events);
        });
        self.direct.resume_accepting();
    }
}

impl Drop for RestartableRelay {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn start_relay(compression: &str, port: u16, directory: &Path) -> Relay {
    Relay::start(|options| {
        options.env("AEP_PORT", port).env("AEP_SNAPSHOT", directory.join("snapshot").display());
        options.env("AEP_COMPRESSION", compression).env("AEP_MAX_BODY", BODY_BYTES);
    })
}
