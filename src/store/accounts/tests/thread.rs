//! Tests of the accounts thread.

use std::time::Duration;
use std::{fs, iter};

use super::*;
use crate::store::accounts::question::PolicyFault;

on_every_database! {
    a_new_relay_finds_everybody_offline
    revocations_of_others_are_told_and_told_again
    what_a_relay_revokes_is_told_before_the_answer
    a_change_that_fails_leaves_the_others
    what_has_waited_too_long_is_refused_and_the_policy_told_all_the_same
}

fn a_new_relay_finds_everybody_offline(site: &Site) {
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    let running = Running::of(&site.config);
    running.ask(save(ada, 1, DeviceKind::Desktop, "one"));
    let note = DeviceNote::Presence(Presence::Connected, 5);
    running.ask(AccountQuestion::Note { user: ada, device: device(1), note });
    running.end();
    assert_eq!(site.administer().devices(ada).unwrap().remove(0).presence, Presence::Connected);
    let running = Running::of(&site.config);
    let row = DeviceRow { last_seen_at_ms: Some(5), ..fresh(ada, 1, DeviceKind::Desktop, "one") };
    assert_eq!(running.ask(AccountQuestion::Devices(ada)), AccountAnswer::Devices(vec![row]));
    running.end();
}

fn revocations_of_others_are_told_and_told_again(site: &Site) {
    let mut accounts = site.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let revoke = |accounts: &mut AccountsDatabase| {
        let (credential, _) = accounts.issue(ada, None).unwrap();
        assert!(accounts.end(credential, true).unwrap());
        credential
    };
    let before = revoke(&mut accounts);
    let limits = AccountsLimits { look_interval: Duration::from_millis(10), ..AccountsLimits::default() };
    let running = Running::of(&site.bounded(limits));
    let (first, second) = (revoke(&mut accounts), revoke(&mut accounts));
    let told: Vec<AccountsTold> = running.told.iter().take(4).collect();
    assert!(!told.contains(&AccountsTold::Revoked(ada, before)), "when it began that was long past");
    for credential in [first, second] {
        let times = told.iter().filter(|one| **one == AccountsTold::Revoked(ada, credential)).count();
        assert_eq!(times, 2);
    }
    running.end();
}

fn what_a_relay_revokes_is_told_before_the_answer(site: &Site) {
    let mut accounts = site.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    let (credential, secret) = accounts.issue(ada, None).unwrap();
    let running = Running::of(&site.config);
    assert!(running.handle.ask(CORE, 7, AccountQuestion::Revoke(credential)));
    assert_eq!(running.told.recv().unwrap(), AccountsTold::Revoked(ada, credential));
    assert_eq!(running.answer(), AccountAnswer::Found(true));
    assert_eq!(running.ask(bearer(&secret)), AccountAnswer::Bearer(None));
    running.end();
}

fn a_change_that_fails_leaves_the_others(site: &Site) {
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    site.run("CREATE UNIQUE INDEX for_a_test ON device (name)");
    let accounts = OpenAccounts::open(&site.config).unwrap();
    let handle = accounts.handle();
    for (number, name) in [(1, "one"), (2, "one"), (3, "three")] {
        assert!(handle.ask(CORE, 7, save(ada, number, DeviceKind::Desktop, name)));
    }
    drop(handle);
    let running = Running::start(accounts);
    let saved = |number, name| AccountAnswer::Saved(fresh(ada, number, DeviceKind::Desktop, name), true);
    let answers: Vec<AccountAnswer> = iter::repeat_with(|| running.answer()).take(3).collect();
    assert_eq!(answers, [saved(1, "one"), AccountAnswer::Failed(AccountFault::Query), saved(3, "three")]);
    running.end();
}

fn what_has_waited_too_long_is_refused_and_the_policy_told_all_the_same(site: &Site) {
    let limits = AccountsLimits { validation_time: Duration::ZERO, ..AccountsLimits::default() };
    let accounts = OpenAccounts::open(&site.bounded(limits)).unwrap();
    let running = Running::start(accounts);
    let late = AccountFault::Unreachable;
    assert_eq!(running.ask(bearer("x")), AccountAnswer::Failed(late));
    let registration = AccountQuestion::Registration { credential: CredentialId(device(1).0), device: None };
    let facts = RegistrationFacts { floor: Ok(ProtocolVersion::FLOOR), found: Err(late) };
    assert_eq!(running.ask(registration), AccountAnswer::Registration(facts));
    running.end();
}

#[test]
fn the_policy_is_read_at_every_registration() {
    let site = Site::sqlite();
    let policy = site.scratch.path().join("policy.json");
    let running = Running::of(&AccountsConfig { policy: Some(policy.clone()), ..site.config.clone() });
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
fn so_many_questions_may_be_under_way() {
    let site = Site::sqlite();
    let accounts = OpenAccounts::open(&site.bounded(AccountsLimits { under_way_max: 2, ..AccountsLimits::default() }));
    let accounts = accounts.unwrap();
    let handle = accounts.handle();
    assert_eq!([0; 3].map(|_| handle.ask(CORE, 7, bearer("x"))), [true, true, false]);
    let running = Running::start(accounts);
    assert_eq!([running.answer(), running.answer()], [0; 2].map(|_| AccountAnswer::Bearer(None)));
    assert_eq!(running.ask(bearer("x")), AccountAnswer::Bearer(None));
    drop(handle);
    running.end();
}

#[test]
fn a_directory_has_the_accounts_of_one_relay_which_the_commands_may_change() {
    let site = Site::sqlite();
    let running = Running::of(&site.config);
    let refused = OpenAccounts::open(&site.config).unwrap_err().to_string();
    assert!(refused.contains("is in use by the process that serves on 127.0.0.1:8787"), "{refused}");
    let (_, secret) = {
        let mut accounts = site.administer();
        let ada = accounts.add_account("ada").unwrap().unwrap();
        accounts.issue(ada, None).unwrap()
    };
    assert!(matches!(running.ask(bearer(&secret)), AccountAnswer::Bearer(Some(_))));
    running.end();
    Running::of(&site.config).end();
}

#[test]
fn what_would_be_lost_with_its_directory_is_refused() {
    let site = Site::sqlite();
    let ada = site.administer().add_account("ada").unwrap().unwrap();
    let running = Running::of(&site.config);
    fs::remove_dir_all(site.scratch.path()).unwrap();
    let answer = running.ask(save(ada, 1, DeviceKind::Desktop, "one"));
    assert_eq!(answer, AccountAnswer::Failed(AccountFault::Query));
    running.end();
}

#[test]
fn a_busy_account_leaves_room_and_turns_for_others() {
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
    let site = Site::sqlite();
    let limits = AccountsLimits { look_interval: Duration::from_millis(50), ..AccountsLimits::default() };
    let running = Running::of(&site.bounded(limits));
    let mut accounts = site.administer();
    let ada = accounts.add_account("ada").unwrap().unwrap();
    running.ask(save(ada, 1, DeviceKind::Phone, ""));
    let mut issued: Vec<_> = (0..=statements::RECHECK_BATCH).map(|_| accounts.issue(ada, None).unwrap().0).collect();
    for &credential in &issued {
        running.ask(AccountQuestion::Registration { credential, device: Some(device(1)) });
    }
    issued.sort();
    let last = issued.pop().unwrap();
    site.run(&format!("DELETE FROM credential WHERE id = '{last}'"));
    assert_eq!(running.told.recv_timeout(Duration::from_secs(20)), Ok(AccountsTold::Revoked(ada, last)));
    running.end();
}
