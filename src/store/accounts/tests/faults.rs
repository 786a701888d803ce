//! Tests with an unreachable or stalled PostgreSQL server.

#[allow(dead_code, unreachable_pub, reason = "shared with the integration tests")]
#[path = "../../../../tests/support/port.rs"]
mod port;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "shared with the integration tests")]
#[path = "../../../../tests/support/proxy/mod.rs"]
mod proxy;

use std::time::Duration;

use super::*;
use proxy::Proxy;

/// Creates a test database behind a proxy, with `time` as the query timeout.
fn behind_proxy(time: Duration) -> (TestDatabase, AccountsConfig, Proxy) {
    let db = TestDatabase::postgres();
    let url = db.config.database_url.clone().unwrap();
    let (before, rest) = url.split_once('@').expect("the URL should have the form postgres://USER@HOST:PORT/DATABASE");
    let (server, behind) = rest.split_once('/').unwrap();
    let proxy = Proxy::to(server.to_owned()).without_half_close();
    let database_url = Some(format!("{before}@{}/{behind}", proxy.address));
    let limits = AccountsLimits { validation_time: time, ..AccountsLimits::default() };
    let config = AccountsConfig { database_url, limits, ..db.config.clone() };
    (db, config, proxy)
}

const UNREACHABLE: AccountAnswer = AccountAnswer::Failed(AccountFault::Unreachable);
const UNKNOWN_SECRET: AccountAnswer = AccountAnswer::Bearer(None);

/// Repeats a query until it succeeds.
fn until_answered(running: &RunningAccounts) {
    while running.ask(bearer("x")) != UNKNOWN_SECRET {}
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_relay_starts_without_its_database_and_connects_later() {
    let (db, config, proxy) = behind_proxy(Duration::from_secs(5));
    proxy.cut_and_reject();
    let running = RunningAccounts::of(&config);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    proxy.accept();
    until_answered(&running);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    running.end();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lost_idle_connection_is_reopened_without_an_error() {
    let (db, config, proxy) = behind_proxy(Duration::from_secs(5));
    let running = RunningAccounts::of(&config);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    proxy.cut();
    assert_eq!(running.ask(bearer("x")), UNKNOWN_SECRET);
    proxy.cut();
    assert!(matches!(running.ask(save(ada, 1, DeviceKind::Phone, "")), AccountAnswer::Saved(_, true)));
    proxy.cut_and_reject();
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 2, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.accept();
    until_answered(&running);
    running.end();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn queries_to_a_stalled_database_time_out() {
    let (db, config, proxy) = behind_proxy(Duration::from_millis(500));
    let running = RunningAccounts::of(&config);
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    until_answered(&running);
    proxy.hold(false, true);
    assert_eq!(running.ask(bearer("x")), UNREACHABLE);
    assert_eq!(running.ask(save(ada, 1, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.release();
    until_answered(&running);
    running.end();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_slow_answer_that_comes_in_time_counts() {
    let (_site, config, proxy) = behind_proxy(Duration::from_secs(60));
    let running = RunningAccounts::of(&config);
    proxy.hold(false, true);
    assert!(running.handle.ask(CORE, 7, bearer("x")));
    proxy.release();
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

#[test]
fn opening_a_new_sqlite_file_waits_for_the_process_that_is_creating_it() {
    let db = TestDatabase::sqlite();
    std::fs::create_dir_all(db.scratch.path()).unwrap();
    let creator = rusqlite::Connection::open(db.config.file()).unwrap();
    creator.execute_batch("BEGIN IMMEDIATE").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| drop(db.administer()));
        std::thread::sleep(Duration::from_millis(200));
        creator.execute_batch("ROLLBACK").unwrap();
    });
    assert_eq!(db.count("SELECT count(*) FROM pragma_journal_mode WHERE journal_mode = 'wal'"), 1);
}
