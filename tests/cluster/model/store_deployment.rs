//! A relay on one of the three stores, with the means to restart it and to make its events expire.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::operation::Token;
use crate::is_ready;
use crate::nats::{self, Nats, TOKEN};
use crate::support::fake_clock::FakeClock;
use crate::support::{Relay, path_with_query, scratch_directory, wait_until};

pub type Settings = [(&'static str, usize)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Memory,
    Disk,
    Nats,
}

impl Store {
    pub const ALL: [Self; 3] = [Self::Memory, Self::Disk, Self::Nats];

    /// Returns the store that `MODEL_STORE` names, or all of them.
    pub fn selected_by_env() -> Vec<Self> {
        let chosen = std::env::var("MODEL_STORE").ok();
        let mut stores = Self::ALL.to_vec();
        stores.retain(|store| chosen.as_ref().is_none_or(|name| format!("{store:?}").eq_ignore_ascii_case(name)));
        assert!(!stores.is_empty(), "MODEL_STORE must be memory, disk or nats");
        stores
    }
}

enum Backend {
    Memory,
    Disk { clock: FakeClock, day: i64 },
    Nats { server: Nats, first_of_today: Option<u64> },
}

pub struct Deployment {
    pub store: Store,
    pub relay: Relay,
    pub directory: PathBuf,
    backend: Backend,
}

impl Deployment {
    /// Starts a relay on an empty store.
    pub fn start(store: Store, settings: &Settings) -> Self {
        let backend = match store {
            Store::Memory => Backend::Memory,
            Store::Disk => Backend::Disk { clock: FakeClock::new(), day: 0 },
            Store::Nats => Backend::Nats { server: Nats::start(), first_of_today: None },
        };
        let directory = scratch_directory("model");
        let tokens = Token::CONFIGURED.map(|token| {
            let file = directory.join(format!("{token:?}.token"));
            fs::write(&file, token.secret()).unwrap();
            let grants = token.grants_json();
            format!("[[auth.token]]\nname = '{token:?}'\nfile = {file:?}\ngrants = '{grants}'\n")
        });
        fs::write(directory.join("relay.toml"), tokens.concat()).unwrap();
        Self { store, relay: spawn_relay(&backend, &directory, settings), directory, backend }
    }

    /// Starts a new relay on the same data, after stopping the old one if it still runs.
    pub fn restart(&mut self, settings: &Settings) {
        if self.relay.is_running() {
            assert!(self.relay.terminate().success());
        }
        self.relay = spawn_relay(&self.backend, &self.directory, settings);
    }

    /// Restarts the relay. In a cluster, the new relay starts first, so that it can copy the index of a running one.
    pub fn restart_rolling(&mut self, settings: &Settings) {
        if self.store != Store::Nats || !self.relay.is_running() {
            return self.restart(settings);
        }

        let mut old = std::mem::replace(&mut self.relay, spawn_relay(&self.backend, &self.directory, settings));
        assert!(old.terminate().success());
    }

    pub fn erase_session(&self, session: &str) {
        let response = self.relay.request("DELETE", &path_with_query("/history", &[("session", session)]), &[], b"");
        assert_eq!(response.status, 200, "{}", response.text());
    }

    /// Returns the time on the relay's clock.
    pub fn relay_clock_time(&self) -> SystemTime {
        match self.backend {
            Backend::Disk { day, .. } => SystemTime::now() + Duration::from_secs(day.unsigned_abs() * 86_400),
            _ => SystemTime::now(),
        }
    }

    /// Makes the events from before the previous call expire. The relay notices that a little later.
    pub fn advance_day_to_expire_events(&mut self) {
        match &mut self.backend {
            Backend::Memory => {}
            Backend::Disk { clock, day } => {
                *day += 1;
                clock.set_offset_seconds(*day * 86_400);
            }
            Backend::Nats { server, first_of_today } => {
                let last =
                    server.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64().unwrap();
                if let Some(first_kept) = first_of_today.replace(last + 1) {
                    server.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "seq": first_kept }).to_string());
                }
            }
        }
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        // A failed test keeps its files.
        if !std::thread::panicking() {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

fn spawn_relay(backend: &Backend, directory: &Path, settings: &Settings) -> Relay {
    let relay = Relay::start(|options| {
        options.token(TOKEN).env("AEP_CONFIG", directory.join("relay.toml").display()).env("AEP_ADMIN", "127.0.0.1:0");
        options.env("AEP_COMPRESSION", "on");
        match backend {
            Backend::Memory => _ = options.env("AEP_SNAPSHOT", directory.join("snapshot").display()),
            Backend::Disk { clock, .. } => {
                clock.apply_to_relay_options(options).env("AEP_DATA_DIR", directory.join("data").display());
                options
                    .env("AEP_HISTORY", "on")
                    .env("AEP_HISTORY_AGE", "36h")
                    .override_timeout_ms("CLOCK_CONFIRMATION", 0);
            }
            Backend::Nats { server, .. } => nats::set_cluster_options(options, &server.url(), &[]),
        }
        for (name, value) in settings {
            options.env(name, value);
        }
    });
    wait_until("the relay is ready", || is_ready(&relay));
    relay
}
