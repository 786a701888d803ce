//! Tests of the accounts thread.

use std::time::Duration;
use std::{fs, iter};

use super::*;
use crate::store::accounts::version_policy::PolicyError;

on_every_database! {
    startup_marks_all_devices_offline
    external_revocations_are_reported_twice
    a_revocation_is_broadcast_before_the_revoking_request_is_answered
    a_failing_change_does_not_fail_its_batch
    timed_out_queries_fail_but_still_report_the_version_policy
}

fn startup_marks_all_devices_offline(db: &TestDatabase) {
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    let running = RunningAccounts::from_config(&db.config);
    running.run_query(save_device_query(ada, 1, DeviceKind::Desktop, "one"));
    let change = DeviceStateChange::Presence(Presence::Connected, 5);
    running.run_query(AccountQuery::SaveStateChange { user: ada, device: device_id(1), change });
    running.stop();
    assert_eq!(db.open_for_admin().devices(ada).unwrap().remove(0).presence, Presence::Connected);
    let running = RunningAccounts::from_config(&db.config);
    let row = DeviceRow { last_seen_at_ms: Some(5), ..new_device_row(ada, 1, DeviceKind::Desktop, "one") };
    assert_eq!(running.run_query(AccountQuery::Devices(ada)), AccountQueryResult::Devices(vec![row]));
    running.stop();
}

fn external_revocations_are_reported_twice(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let revoke = |accounts: &mut AccountsDatabase| {
        let (credential, _) = accounts.issue(ada, None).unwrap();
        assert!(accounts.revoke_token_or_key(credential, true).unwrap());
        credential
    };
    let before = revoke(&mut accounts);
    let limits = AccountsLimits { poll_interval: Duration::from_millis(10), ..AccountsLimits::default() };
    let running = RunningAccounts::from_config(&db.config_with_limits(limits));
    let first = revoke(&mut accounts);
    let second = revoke(&mut accounts);
    let messages: Vec<AccountsMessage> = running.messages.iter().take(4).collect();
    assert!(
        !messages.contains(&AccountsMessage::Revoked(ada, before)),
        "a revocation from before the start must not be reported"
    );
    for credential in [first, second] {
        let times = messages.iter().filter(|one| **one == AccountsMessage::Revoked(ada, credential)).count();
        assert_eq!(times, 2);
    }
    running.stop();
}

fn a_revocation_is_broadcast_before_the_revoking_request_is_answered(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let (credential, secret) = accounts.issue(ada, None).unwrap();
    let running = RunningAccounts::from_config(&db.config);
    assert!(running.handle.submit_query(CORE, 7, AccountQuery::Revoke(credential), SlotPool::General));
    assert_eq!(running.messages.recv().unwrap(), AccountsMessage::Revoked(ada, credential));
    assert_eq!(running.receive_result(), AccountQueryResult::Found(true));
    assert_eq!(running.run_query(authentication_query(&secret)), AccountQueryResult::Caller(None));
    running.stop();
}

fn a_failing_change_does_not_fail_its_batch(db: &TestDatabase) {
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    db.execute_sql("CREATE UNIQUE INDEX for_a_test ON device (name)");
    let accounts = OpenAccounts::open(&db.config).unwrap();
    let handle = accounts.handle();
    for (number, name) in [(1, "one"), (2, "one"), (3, "three")] {
        assert!(handle.submit_query(
            CORE,
            7,
            save_device_query(ada, number, DeviceKind::Desktop, name),
            SlotPool::General
        ));
    }
    drop(handle);
    let running = RunningAccounts::start(accounts);
    let saved = |number, name| AccountQueryResult::Saved(new_device_row(ada, number, DeviceKind::Desktop, name), true);
    let results: Vec<AccountQueryResult> = iter::repeat_with(|| running.receive_result()).take(3).collect();
    assert_eq!(results, [saved(1, "one"), AccountQueryResult::Failed(AccountQueryError::Query), saved(3, "three")]);
    running.stop();
}

fn timed_out_queries_fail_but_still_report_the_version_policy(db: &TestDatabase) {
    let limits = AccountsLimits { query_timeout: Duration::ZERO, ..AccountsLimits::default() };
    let accounts = OpenAccounts::open(&db.config_with_limits(limits)).unwrap();
    let running = RunningAccounts::start(accounts);
    let late = AccountQueryError::Unreachable;
    assert_eq!(running.run_query(authentication_query("x")), AccountQueryResult::Failed(late));
    let registration = AccountQuery::Registration { credential: CredentialId(device_id(1).0), device: None };
    let facts = RegistrationFacts { minimum_version: Ok(ProtocolVersion::DEFAULT_MINIMUM), found: Err(late) };
    assert_eq!(running.run_query(registration), AccountQueryResult::Registration(facts));
    running.stop();
}

#[test]
fn the_version_policy_is_reread_at_every_registration() {
    let db = TestDatabase::sqlite();
    let policy = db.scratch.path().join("policy.json");
    let running = RunningAccounts::from_config(&AccountsConfig { policy: Some(policy.clone()), ..db.config.clone() });
    let minimum_version = || match running
        .run_query(AccountQuery::Registration { credential: CredentialId(device_id(1).0), device: None })
    {
        AccountQueryResult::Registration(facts) => facts.minimum_version,
        other => panic!("{other:?}"),
    };
    assert_eq!(minimum_version(), Err(PolicyError::Unavailable));
    fs::write(&policy, r#"{"minimumVersion":"3.2"}"#).unwrap();
    assert_eq!(minimum_version(), Ok(ProtocolVersion::parse("3.2").unwrap()));
    fs::write(&policy, "3.2").unwrap();
    assert_eq!(minimum_version(), Err(PolicyError::Invalid));
    running.stop();
}

#[test]
fn queries_above_the_limit_are_refused() {
    let db = TestDatabase::sqlite();
    let accounts =
        OpenAccounts::open(&db.config_with_limits(AccountsLimits { pending_max: 2, ..AccountsLimits::default() }));
    let accounts = accounts.unwrap();
    let handle = accounts.handle();
    assert_eq!(
        [0; 3].map(|_| handle.submit_query(CORE, 7, authentication_query("x"), SlotPool::General)),
        [true, true, false]
    );
    let running = RunningAccounts::start(accounts);
    assert_eq!([running.receive_result(), running.receive_result()], [0; 2].map(|_| AccountQueryResult::Caller(None)));
    assert_eq!(running.run_query(authentication_query("x")), AccountQueryResult::Caller(None));
    drop(handle);
    running.stop();
}

#[test]
fn the_directory_lock_excludes_other_relays_but_not_the_cli() {
    let db = TestDatabase::sqlite();
    let running = RunningAccounts::from_config(&db.config);
    let refused = OpenAccounts::open(&db.config).unwrap_err().to_string();
    assert!(refused.contains("is in use by the process that serves on 127.0.0.1:8787"), "{refused}");
    let (_, secret) = {
        let mut accounts = db.open_for_admin();
        let ada = accounts.add_account("ada").unwrap().unwrap();
        accounts.issue(ada, None).unwrap()
    };
    assert!(matches!(running.run_query(authentication_query(&secret)), AccountQueryResult::Caller(Some(_))));
    running.stop();
    RunningAccounts::from_config(&db.config).stop();
}

#[test]
fn changes_fail_after_the_data_directory_is_removed() {
    let db = TestDatabase::sqlite();
    let ada = db.open_for_admin().add_account("ada").unwrap().unwrap();
    let running = RunningAccounts::from_config(&db.config);
    fs::remove_dir_all(db.scratch.path()).unwrap();
    let result = running.run_query(save_device_query(ada, 1, DeviceKind::Desktop, "one"));
    assert_eq!(result, AccountQueryResult::Failed(AccountQueryError::Query));
    running.stop();
}

#[test]
fn a_busy_account_does_not_starve_others() {
    let [busy, quiet] = [1, 2].map(|number| UserId(device_id(number).0));
    let login = |user: UserId| authentication_query(&user.to_string());
    for flood in [AccountQuery::PushTokens, AccountQuery::Devices, login] {
        let mut accounts = SimulatedAccounts::new();
        let handle = accounts.accounts_handle();
        while handle.submit_query(CORE, 0, flood(busy), SlotPool::General) {}
        assert!(
            handle.submit_query(CORE, 7, flood(quiet), SlotPool::General)
                && handle.submit_query(CORE, 8, AccountQuery::Devices(quiet), SlotPool::General)
        );
        assert!(matches!(accounts.step(usize::MAX)[1], AccountsMessage::QueryResult(_, 7, _)));
    }
}

#[test]
fn the_credential_recheck_continues_across_several_queries() {
    let db = TestDatabase::sqlite();
    let limits = AccountsLimits { poll_interval: Duration::from_millis(50), ..AccountsLimits::default() };
    let running = RunningAccounts::from_config(&db.config_with_limits(limits));
    let mut accounts = db.open_for_admin();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    running.run_query(save_device_query(ada, 1, DeviceKind::Phone, ""));
    let mut issued: Vec<_> = (0..=statements::RECHECK_BATCH).map(|_| accounts.issue(ada, None).unwrap().0).collect();
    for &credential in &issued {
        running.run_query(AccountQuery::Registration { credential, device: Some(device_id(1)) });
    }
    issued.sort();
    let last = issued.pop().unwrap();
    db.execute_sql(&format!("DELETE FROM credential WHERE id = '{last}'"));
    assert_eq!(running.messages.recv_timeout(Duration::from_secs(20)), Ok(AccountsMessage::Revoked(ada, last)));
    running.stop();
}
