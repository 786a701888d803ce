//! Tests with an unreachable or stalled PostgreSQL server.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Open,
    /// The server's responses are held back.
    Stalled,
    /// Connections are closed.
    Closed,
}

/// A TCP proxy that injects faults.
struct Gate {
    address: SocketAddr,
    shared: Arc<GateState>,
}

struct GateState {
    way: Mutex<Way>,
    changed: Condvar,
    sockets: Mutex<Vec<TcpStream>>,
}

impl Gate {
    fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = GateState { way: Mutex::new(Way::Open), changed: Condvar::new(), sockets: Mutex::default() };
        let gate = Self { address: listener.local_addr().unwrap(), shared: Arc::new(state) };
        let shared = Arc::clone(&gate.shared);
        std::thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                if *shared.way.lock().unwrap() != Way::Closed {
                    let server = TcpStream::connect(&server).unwrap();
                    shared.sockets.lock().unwrap().extend([client.try_clone().unwrap(), server.try_clone().unwrap()]);
                    let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                    std::thread::spawn(move || pass(from, to, |_| {}));
                    let shared = Arc::clone(&shared);
                    std::thread::spawn(move || pass(server, client, |_| shared.wait()));
                }
            }
        });
        gate
    }

    fn set(&self, way: Way) {
        *self.shared.way.lock().unwrap() = way;
        self.shared.changed.notify_all();
        if way == Way::Closed {
            self.cut();
        }
    }

    /// Closes all open connections.
    fn cut(&self) {
        for socket in self.shared.sockets.lock().unwrap().drain(..) {
            let _gone = socket.shutdown(Shutdown::Both);
        }
    }
}

impl GateState {
    fn wait(&self) {
        let way = self.way.lock().unwrap();
        drop(self.changed.wait_while(way, |way| *way == Way::Stalled).unwrap());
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
fn behind_a_gate(time: Duration) -> Option<(Site, AccountsConfig, Gate)> {
    let site = Site::postgres()?;
    let url = site.config.database_url.clone().unwrap();
    let (before, rest) = url.split_once('@').expect("postgres://USER@HOST:PORT/DATABASE");
    let (server, behind) = rest.split_once('/').unwrap();
    let gate = Gate::to(server.to_owned());
    let database_url = Some(format!("{before}@{}/{behind}", gate.address));
    let limits = AccountsLimits { validation_time: time, ..AccountsLimits::default() };
    let config = AccountsConfig { database_url, limits, ..site.config.clone() };
    Some((site, config, gate))
}

const UNREACHABLE: AccountAnswer = AccountAnswer::Failed(AccountFault::Unreachable);
const NOBODY: AccountAnswer = AccountAnswer::Bearer(None);

/// Repeats a query until it succeeds.
fn until_answered(running: &Running) {
    while running.ask(bearer("x")) != NOBODY {}
}

#[test]
fn a_relay_starts_without_its_database_and_finds_it_later() {
    let Some((site, config, gate)) = behind_a_gate(Duration::from_secs(5)) else { return };
    gate.set(Way::Closed);
    let running = Running::of(&config);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    gate.set(Way::Open);
    until_answered(&running);
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    running.end();
}

#[test]
fn a_connection_lost_between_questions_is_made_anew_and_nobody_notices() {
    let Some((site, config, gate)) = behind_a_gate(Duration::from_secs(5)) else { return };
    let running = Running::of(&config);
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    gate.cut();
    assert_eq!(running.ask(bearer("x")), NOBODY);
    gate.cut();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    gate.set(Way::Closed);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 2, DeviceKind::Phone, "")), UNREACHABLE);
    gate.set(Way::Open);
    until_answered(&running);
    running.end();
}

#[test]
fn a_database_that_does_not_answer_holds_nobody_for_longer_than_it_may() {
    let Some((site, config, gate)) = behind_a_gate(Duration::from_millis(500)) else { return };
    let running = Running::of(&config);
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    until_answered(&running);
    gate.set(Way::Stalled);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 1, DeviceKind::Phone, "")), UNREACHABLE);
    gate.set(Way::Open);
    until_answered(&running);
    running.end();
}

#[test]
fn a_slow_answer_that_comes_in_time_counts() {
    let Some((_site, config, gate)) = behind_a_gate(Duration::from_secs(60)) else { return };
    let running = Running::of(&config);
    gate.set(Way::Stalled);
    assert!(running.handle.ask(CORE, 7, bearer("x")));
    gate.set(Way::Open);
    assert_eq!(running.answer(), NOBODY);
    running.end();
}

#[test]
fn no_error_has_the_password_in_it() {
    let site = Site::sqlite();
    for url in
        ["postgres://ada:geheim@127.0.0.1:1/x", "postgres://ada:geheim@127.0.0.1:port/x", "postgres://geheim%ff@/"]
    {
        let config = AccountsConfig { database_url: Some(url.to_owned()), ..site.config.clone() };
        let error = config.administer().unwrap_err();
        assert!(!format!("{error} {error:?} {config:?}").contains("geheim"), "{error}");
    }
}
