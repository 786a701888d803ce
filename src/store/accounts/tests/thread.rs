//! Tests of the accounts thread.

use std::time::Duration;
use std::{fs, iter};

use super::*;
use crate::store::accounts::question::PolicyFault;

on_every_database! {
    startup_marks_all_devices_offline
    external_revocations_are_reported_twice
    a_revocation_is_reported_before_its_result
    a_failing_change_does_not_fail_its_batch
    timed_out_queries_fail_but_still_report_the_policy
}

fn startup_marks_all_devices_offline(db: &TestDatabase) {
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    let running = RunningAccounts::of(&db.config);
    running.ask(save(ada, 1, DeviceKind::Desktop, "one"));
    let note = DeviceNote::Presence(Presence::Connected, 5);
    running.ask(AccountQuestion::Note { user: ada, device: device(1), note });
    running.end();
    assert_eq!(db.administer().devices(ada).unwrap().remove(0).presence, Presence::Connected);
    let running = RunningAccounts::of(&db.config);
    let row = DeviceRow { last_seen_at_ms: Some(5), ..fresh(ada, 1, DeviceKind::Desktop, "one") };
    assert_eq!(running.ask(AccountQuestion::Devices(ada)), AccountAnswer::Devices(vec![row]));
    running.end();
}

fn external_revocations_are_reported_twice(db: &TestDatabase) {
    let mut accounts = db.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let revoke = |accounts: &mut AccountsDatabase| {
        let (credential, _) = accounts.issue(ada, None).unwrap();
        assert!(accounts.end(credential, true).unwrap());
        credential
    };
    let before = revoke(&mut accounts);
    let limits = AccountsLimits { look_interval: Duration::from_millis(10), ..AccountsLimits::default() };
    let running = RunningAccounts::of(&db.with_limits(limits));
    let (first, second) = (revoke(&mut accounts), revoke(&mut accounts));
    let told: Vec<AccountsTold> = running.told.iter().take(4).collect();
    assert!(
        !told.contains(&AccountsTold::Revoked(ada, before)),
        "a revocation from before the start must not be reported"
    );
    for credential in [first, second] {
        let times = told.iter().filter(|one| **one == AccountsTold::Revoked(ada, credential)).count();
        assert_eq!(times, 2);
    }
    running.end();
}

fn a_revocation_is_reported_before_its_result(db: &TestDatabase) {
    let mut accounts = db.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let (credential, secret) = accounts.issue(ada, None).unwrap();
    let running = RunningAccounts::of(&db.config);
    assert!(running.handle.ask(CORE, 7, AccountQuestion::Revoke(credential)));
    assert_eq!(running.told.recv().unwrap(), AccountsTold::Revoked(ada, credential));
    assert_eq!(running.answer(), AccountAnswer::Found(true));
    assert_eq!(running.ask(bearer(&secret)), AccountAnswer::Bearer(None));
    running.end();
}

fn a_failing_change_does_not_fail_its_batch(db: &TestDatabase) {
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    db.run("CREATE UNIQUE INDEX for_a_test ON device (name)");
    let accounts = OpenAccounts::open(&db.config).unwrap();
    let handle = accounts.handle();
    for (number, name) in [(1, "one"), (2, "one"), (3, "three")] {
        assert!(handle.ask(CORE, 7, save(ada, number, DeviceKind::Desktop, name)));
    }
    drop(handle);
    let running = RunningAccounts::start(accounts);
    let saved = |number, name| AccountAnswer::Saved(fresh(ada, number, DeviceKind::Desktop, name), true);
    let answers: Vec<AccountAnswer> = iter::repeat_with(|| running.answer()).take(3).collect();
    assert_eq!(answers, [saved(1, "one"), AccountAnswer::Failed(AccountFault::Query), saved(3, "three")]);
    running.end();
}

fn timed_out_queries_fail_but_still_report_the_policy(db: &TestDatabase) {
    let limits = AccountsLimits { validation_time: Duration::ZERO, ..AccountsLimits::default() };
    let accounts = OpenAccounts::open(&db.with_limits(limits)).unwrap();
    let running = RunningAccounts::start(accounts);
    let late = AccountFault::Unreachable;
    assert_eq!(running.ask(bearer("x")), AccountAnswer::Failed(late));
    let registration = AccountQuestion::Registration { credential: CredentialId(device(1).0), device: None };
    let facts = RegistrationFacts { floor: Ok(ProtocolVersion::FLOOR), found: Err(late) };
    assert_eq!(running.ask(registration), AccountAnswer::Registration(facts));
    running.end();
}

#[test]
fn the_policy_is_read_at_every_registration() {
    let db = TestDatabase::sqlite();
    let policy = db.scratch.path().join("policy.json");
    let running = RunningAccounts::of(&AccountsConfig { policy: Some(policy.clone()), ..db.config.clone() });
    let floor =
        || match running.ask(AccountQuestion::Registration { credential: CredentialId(device(1).0), device: None }) {
            AccountAnswer::Registration(facts) => facts.floor,
            other => panic!("{other:?}"),
        };
    assert_eq!(floor(), Err(PolicyFault::Unavailable));
    fs::write(&policy, r#"{"minimumVersion":"3.2"}"#).unwrap();
    assert_eq!(floor(), Ok(ProtocolVersion::parse("3.2").unwrap()));
    fs::write(&policy, "3.2").unwrap();
    assert_eq!(floor(), Err(PolicyFault::Invalid));
    running.end();
}

#[test]
fn queries_above_the_limit_are_refused() {
    let db = TestDatabase::sqlite();
    let accounts =
        OpenAccounts::open(&db.with_limits(AccountsLimits { under_way_max: 2, ..AccountsLimits::default() }));
    let accounts = accounts.unwrap();
    let handle = accounts.handle();
    assert_eq!([0; 3].map(|_| handle.ask(CORE, 7, bearer("x"))), [true, true, false]);
    let running = RunningAccounts::start(accounts);
    assert_eq!([running.answer(), running.answer()], [0; 2].map(|_| AccountAnswer::Bearer(None)));
    assert_eq!(running.ask(bearer("x")), AccountAnswer::Bearer(None));
    drop(handle);
    running.end();
}

#[test]
fn the_directory_lock_excludes_other_relays_but_not_the_cli() {
    let db = TestDatabase::sqlite();
    let running = RunningAccounts::of(&db.config);
    let refused = OpenAccounts::open(&db.config).unwrap_err().to_string();
    assert!(refused.contains("is in use by the process that serves on 127.0.0.1:8787"), "{refused}");
    let (_, secret) = {
        let mut accounts = db.administer();
        let ada = accounts.add_account("ada").unwrap().unwrap();
        accounts.issue(ada, None).unwrap()
    };
    assert!(matches!(running.ask(bearer(&secret)), AccountAnswer::Bearer(Some(_))));
    running.end();
    RunningAccounts::of(&db.config).end();
}

#[test]
fn changes_fail_after_the_data_directory_is_removed() {
    let db = TestDatabase::sqlite();
    let ada = db.administer().add_account("ada").unwrap().unwrap();
    let running = RunningAccounts::of(&db.config);
    fs::remove_dir_all(db.scratch.path()).unwrap();
    let answer = running.ask(save(ada, 1, DeviceKind::Desktop, "one"));
    assert_eq!(answer, AccountAnswer::Failed(AccountFault::Query));
    running.end();
}

#[test]
fn a_busy_account_does_not_starve_others() {
    let [busy, quiet] = [1, 2].map(|number| UserId(device(number).0));
    let login = |user: UserId| bearer(&user.to_string());
    for flood in [AccountQuestion::PushTokens, AccountQuestion::Devices, login] {
        let mut accounts = SteppedAccounts::new();
        let handle = accounts.handle();
        while handle.ask(CORE, 0, flood(busy)) {}
        assert!(handle.ask(CORE, 7, flood(quiet)) && handle.ask(CORE, 8, AccountQuestion::Devices(quiet)));
        assert!(matches!(accounts.step(usize::MAX)[1], AccountsTold::Answer(_, 7, _)));
    }
}

#[test]
fn the_recheck_covers_more_credentials_than_one_query_takes() {
    let db = TestDatabase::sqlite();
    let limits = AccountsLimits { look_interval: Duration::from_millis(50), ..AccountsLimits::default() };
    let running = RunningAccounts::of(&db.with_limits(limits));
    let mut accounts = db.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    running.ask(save(ada, 1, DeviceKind::Phone, ""));
    let mut issued: Vec<_> = (0..=statements::RECHECK_BATCH).map(|_| accounts.issue(ada, None).unwrap().0).collect();
    for &credential in &issued {
        running.ask(AccountQuestion::Registration { credential, device: Some(device(1)) });
    }
    issued.sort();
    let last = issued.pop().unwrap();
    db.run(&format!("DELETE FROM credential WHERE id = '{last}'"));
    assert_eq!(running.told.recv_timeout(Duration::from_secs(20)), Ok(AccountsTold::Revoked(ada, last)));
    running.end();
}
