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
fn database_behind_proxy(time: Duration) -> (TestDatabase, AccountsConfig, Proxy) {
    let db = TestDatabase::postgres();
    let url = db.config.database_url.clone().unwrap();
    let (before, rest) = url.split_once('@').expect("the URL should have the form postgres://USER@HOST:PORT/DATABASE");
    let (server, behind) = rest.split_once('/').unwrap();
    let proxy = Proxy::forward_to(server.to_owned()).without_half_close();
    let database_url = Some(format!("{before}@{}/{behind}", proxy.address));
    let limits = AccountsLimits { query_timeout: time, ..AccountsLimits::default() };
    let config = AccountsConfig { database_url, limits, ..db.config.clone() };
    (db, config, proxy)
}

const UNREACHABLE: AccountQueryResult = AccountQueryResult::Failed(AccountQueryError::Unreachable);
const UNKNOWN_SECRET: AccountQueryResult = AccountQueryResult::Caller(None);

/// Repeats a query until it succeeds.
fn retry_until_query_succeeds(running: &RunningAccounts) {
    while running.run_query(authentication_query("x")) != UNKNOWN_SECRET {}
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_relay_starts_without_its_database_and_connects_later() {
    let (db, config, proxy) = database_behind_proxy(Duration::from_secs(5));
    proxy.disconnect_all_and_reject_new();
    let running = RunningAccounts::from_config(&config);
    assert_eq!(running.run_query(authentication_query("x")), UNREACHABLE);
    proxy.resume_accepting();
    retry_until_query_succeeds(&running);
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    assert!(matches!(
        running.run_query(save_device_query(ada, 1, DeviceKind::Phone, "")),
        AccountQueryResult::Saved(_, true)
    ));
    running.stop();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lost_idle_connection_is_reopened_without_an_error() {
    let (db, config, proxy) = database_behind_proxy(Duration::from_secs(5));
    let running = RunningAccounts::from_config(&config);
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    proxy.disconnect_all();
    assert_eq!(running.run_query(authentication_query("x")), UNKNOWN_SECRET);
    proxy.disconnect_all();
    assert!(matches!(
        running.run_query(save_device_query(ada, 1, DeviceKind::Phone, "")),
        AccountQueryResult::Saved(_, true)
    ));
    proxy.disconnect_all_and_reject_new();
    assert_eq!(running.run_query(authentication_query("x")), UNREACHABLE);
    assert_eq!(running.run_query(save_device_query(ada, 2, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.resume_accepting();
    retry_until_query_succeeds(&running);
    running.stop();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn queries_to_a_stalled_database_time_out() {
    let (db, config, proxy) = database_behind_proxy(Duration::from_millis(500));
    let running = RunningAccounts::from_config(&config);
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    retry_until_query_succeeds(&running);
    proxy.hold_traffic(false, true);
    assert_eq!(running.run_query(authentication_query("x")), UNREACHABLE);
    assert_eq!(running.run_query(save_device_query(ada, 1, DeviceKind::Phone, "")), UNREACHABLE);
    proxy.release_traffic();
    retry_until_query_succeeds(&running);
    running.stop();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_slow_query_succeeds_within_the_timeout() {
    let (_site, config, proxy) = database_behind_proxy(Duration::from_secs(60));
    let running = RunningAccounts::from_config(&config);
    proxy.hold_traffic(false, true);
    assert!(running.handle.submit_query(CORE, 7, authentication_query("x"), SlotPool::General));
    proxy.release_traffic();
    assert_eq!(running.receive_result(), UNKNOWN_SECRET);
    running.stop();
}

#[test]
fn errors_never_contain_the_password() {
    let db = TestDatabase::sqlite();
    for url in
        ["postgres://ada:geheim@127.0.0.1:1/x", "postgres://ada:geheim@127.0.0.1:port/x", "postgres://geheim%ff@/"]
    {
        let config = AccountsConfig { database_url: Some(url.to_owned()), ..db.config.clone() };
        let error = config.open_for_admin().unwrap_err();
        assert!(!format!("{error} {error:?} {config:?}").contains("geheim"), "{error}");
    }
}

#[test]
fn opening_a_new_sqlite_file_waits_for_the_process_that_is_creating_it() {
    let db = TestDatabase::sqlite();
    std::fs::create_dir_all(db.scratch.path()).unwrap();
    let creator = rusqlite::Connection::open(db.config.sqlite_path()).unwrap();
    creator.execute_batch("BEGIN IMMEDIATE").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| drop(db.open_for_admin()));
        std::thread::sleep(Duration::from_millis(200));
        creator.execute_batch("ROLLBACK").unwrap();
    });
    assert_eq!(db.query_integer("SELECT count(*) FROM pragma_journal_mode WHERE journal_mode = 'wal'"), 1);
}
