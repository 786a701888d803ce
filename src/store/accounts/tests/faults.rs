//! Tests with an unreachable or stalled PostgreSQL server.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyMode {
    Open,
    /// The server's responses are held back.
    Stalled,
    /// Connections are closed.
    Closed,
}

/// A TCP proxy that injects faults.
struct FaultProxy {
    address: SocketAddr,
    shared: Arc<FaultProxyState>,
}

struct FaultProxyState {
    mode: Mutex<ProxyMode>,
    changed: Condvar,
    sockets: Mutex<Vec<TcpStream>>,
}

impl FaultProxy {
    fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state =
            FaultProxyState { mode: Mutex::new(ProxyMode::Open), changed: Condvar::new(), sockets: Mutex::default() };
        let proxy = Self { address: listener.local_addr().unwrap(), shared: Arc::new(state) };
        let shared = Arc::clone(&proxy.shared);
        std::thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                if *shared.mode.lock().unwrap() != ProxyMode::Closed {
                    let server = TcpStream::connect(&server).unwrap();
                    shared.sockets.lock().unwrap().extend([client.try_clone().unwrap(), server.try_clone().unwrap()]);
                    let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                    std::thread::spawn(move || pass(from, to, |_| {}));
                    let shared = Arc::clone(&shared);
                    std::thread::spawn(move || pass(server, client, |_| shared.wait()));
                }
            }
        });
        proxy
    }

    fn set(&self, mode: ProxyMode) {
        *self.shared.mode.lock().unwrap() = mode;
        self.shared.changed.notify_all();
        if mode == ProxyMode::Closed {
            self.close_connections();
        }
    }

    fn close_connections(&self) {
        for socket in self.shared.sockets.lock().unwrap().drain(..) {
            let _gone = socket.shutdown(Shutdown::Both);
        }
    }
}

impl FaultProxyState {
    fn wait(&self) {
        let mode = self.mode.lock().unwrap();
        drop(self.changed.wait_while(mode, |mode| *mode == ProxyMode::Stalled).unwrap());
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, before: impl Fn(&[u8])) {
    let mut bytes = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        before(&bytes[..length]);
        if to.write_all(&bytes[..length]).is_err() {
            break;
        }
    }
    let _gone = to.shutdown(Shutdown::Both);
}

/// Creates a test database behind a proxy, with `time` as the query timeout.
fn behind_proxy(time: Duration) -> Option<(TestDatabase, AccountsConfig, FaultProxy)> {
    let db = TestDatabase::postgres()?;
    let url = db.config.database_url.clone().unwrap();
    let (before, rest) = url.split_once('@').expect("the URL should have the form postgres://USER@HOST:PORT/DATABASE");
    let (server, behind) = rest.split_once('/').unwrap();
    let proxy = FaultProxy::to(server.to_owned());
    let database_url = Some(format!("{before}@{}/{behind}", proxy.address));
    let limits = AccountsLimits { validation_time: time, ..AccountsLimits::default() };
    let config = AccountsConfig { database_url, limits, ..db.config.clone() };
    Some((db, config, proxy))
}

const UNREACHABLE: AccountAnswer = AccountAnswer::Failed(AccountFault::Unreachable);
const UNKNOWN_SECRET: AccountAnswer = AccountAnswer::Bearer(None);

/// Repeats a query until it succeeds.
fn until_answered(running: &RunningAccounts) {
    while running.ask(bearer("x")) != UNKNOWN_SECRET {}
}

#[test]
fn a_relay_starts_without_its_database_and_connects_later() {
    let Some((db, config, proxy)) = behind_proxy(Duration::from_secs(5)) else { return };
    proxy.set(ProxyMode::Closed);
    let running = RunningAccounts::of(&config);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    proxy.set(ProxyMode::Open);
    until_answered(&running);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    running.end();
}

#[test]
fn a_lost_idle_connection_is_reopened_without_an_error() {
    let Some((db, config, proxy)) = behind_proxy(Duration::from_secs(5)) else { return };
    let running = RunningAccounts::of(&config);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    proxy.close_connections();
    assert_eq!(running.ask(bearer("x")), UNKNOWN_SECRET);
    proxy.close_connections();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    proxy.set(ProxyMode::Closed);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 2, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.set(ProxyMode::Open);
    until_answered(&running);
    running.end();
}

#[test]
fn queries_to_a_stalled_database_time_out() {
    let Some((db, config, proxy)) = behind_proxy(Duration::from_millis(500)) else { return };
    let running = RunningAccounts::of(&config);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    until_answered(&running);
    proxy.set(ProxyMode::Stalled);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 1, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.set(ProxyMode::Open);
    until_answered(&running);
    running.end();
}

#[test]
fn a_slow_answer_that_comes_in_time_counts() {
    let Some((_site, config, proxy)) = behind_proxy(Duration::from_secs(60)) else { return };
    let running = RunningAccounts::of(&config);
    proxy.set(ProxyMode::Stalled);
    assert!(running.handle.ask(CORE, 7, bearer("x")));
    proxy.set(ProxyMode::Open);
    assert_eq!(running.answer(), UNKNOWN_SECRET);
    running.end();
}

#[test]
fn no_error_has_the_password_in_it() {
    let db = TestDatabase::sqlite();
    for url in
        ["postgres://ada:geheim@127.0.0.1:1/x", "postgres://ada:geheim@127.0.0.1:port/x", "postgres://geheim%ff@/"]
    {
        let config = AccountsConfig { database_url: Some(url.to_owned()), ..db.config.clone() };
        let error = config.administer().unwrap_err();
        assert!(!format!("{error} {error:?} {config:?}").contains("geheim"), "{error}");
    }
}
