//! Tests of each operation and its limits.

use super::*;

on_every_database! {
    a_secret_authenticates_until_it_is_revoked
    a_name_belongs_to_one_account
    a_device_has_one_owner_and_one_type
    devices_above_the_limit_are_refused
    a_deleted_device_is_not_found_until_it_is_saved_again
    a_device_update_changes_only_the_given_fields
    a_registration_looks_up_its_credential_and_device
    a_push_token_belongs_to_the_last_phone_that_saved_it
    presence_history_keeps_the_newest_entries_per_device
    special_characters_are_stored_and_nul_is_replaced
    revocations_are_numbered_in_commit_order
    concurrent_migrations_of_an_empty_database_succeed
    a_newer_schema_is_refused_and_left_alone
}

fn create_account(accounts: &mut AccountsDatabase, name: &str) -> UserId {
    accounts.add_account(name).unwrap().unwrap()
}

fn a_secret_authenticates_until_it_is_revoked(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    let read_only = Scopes { read: true, ..Scopes::default() };
    let (token, token_secret) = accounts.issue(ada, None).unwrap();
    let (key, key_secret) = accounts.issue(bob, Some(read_only)).unwrap();

    let of = |secret: &str| match db.open_for_admin().run_query(&authentication_query(secret)).unwrap() {
        AccountQueryResult::Caller(caller) => caller.map(|b| (b.user, b.credential, b.scopes, b.is_signed_in)),
        other => panic!("{other:?}"),
    };
    assert_eq!(of(&token_secret), Some((ada, token, Scopes::ALL, true)));
    assert_eq!(of(&key_secret), Some((bob, key, read_only, false)));
    assert_eq!(of("x' OR 1 = 1 --"), None);

    assert!(
        !accounts.revoke_token_or_key(key, true).unwrap() && !accounts.revoke_token_or_key(token, false).unwrap(),
        "a key must not be revoked as a token, nor a token as a key"
    );

    assert_eq!(accounts.run_query(&AccountQuery::Revoke(token)), Ok(AccountQueryResult::Found(true)));
    assert_eq!(accounts.run_query(&AccountQuery::Revoke(token)), Ok(AccountQueryResult::Found(false)));
    assert!(accounts.revoke_token_or_key(key, false).unwrap() && !accounts.revoke_token_or_key(key, false).unwrap());

    assert_eq!((of(&token_secret), of(&key_secret)), (None, None));
    assert_eq!(accounts.list_revocations_after(0), Ok(vec![(1, ada, token), (2, bob, key)]));
    assert_eq!(accounts.list_revocations_after(1), Ok(vec![(2, bob, key)]));
}

fn a_name_belongs_to_one_account(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    assert_eq!(accounts.add_account("ada"), Ok(None));
    assert_eq!(accounts.account("ada"), Ok(Some(ada)));
    assert_eq!(accounts.account("Ada"), Ok(None));
}

fn a_device_has_one_owner_and_one_type(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    let mut saved = |user, kind, name| accounts.run_query(&save_device_query(user, 1, kind, name)).unwrap();
    let mut row = new_device_row(ada, 1, DeviceKind::Desktop, "büro");
    assert_eq!(saved(ada, DeviceKind::Desktop, "büro"), AccountQueryResult::Saved(row.clone(), true));
    row.name = "office".to_owned();
    assert_eq!(saved(ada, DeviceKind::Desktop, "office"), AccountQueryResult::Saved(row.clone(), false));
    let refused = |result| matches!(result, AccountQueryResult::Conflict(_));
    assert!(refused(saved(ada, DeviceKind::Phone, "x")) && refused(saved(bob, DeviceKind::Desktop, "x")));
    assert_eq!((accounts.devices(ada), accounts.devices(bob)), (Ok(vec![row]), Ok(Vec::new())));
}

fn devices_above_the_limit_are_refused(db: &TestDatabase) {
    let limits = AccountsLimits { devices_max: 2, ..AccountsLimits::default() };
    let mut accounts = db.config_with_limits(limits).open_for_admin().unwrap();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    let mut is_saved =
        |user, number| match accounts.run_query(&save_device_query(user, number, DeviceKind::Phone, "")).unwrap() {
            AccountQueryResult::Saved(..) => true,
            AccountQueryResult::Conflict(_) => false,
            other => panic!("{other:?}"),
        };
    assert!(is_saved(ada, 1) && is_saved(ada, 2) && !is_saved(ada, 3) && is_saved(ada, 2) && is_saved(bob, 4));
    let forget = AccountQuery::ForgetDevice { user: ada, device: device_id(1) };
    assert_eq!(db.open_for_admin().run_query(&forget), Ok(AccountQueryResult::Found(true)));
    assert!(is_saved(ada, 3) && !is_saved(ada, 1), "a forgotten device that returns should count against the limit");
}

fn a_deleted_device_is_not_found_until_it_is_saved_again(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let id = device_id(1);
    let token = PushToken { platform: Platform::Ios, token: "t".to_owned() };
    let save = |change| AccountQuery::SaveStateChange { user: ada, device: id, change };
    accounts.run_query(&save_device_query(ada, 1, DeviceKind::Phone, "phone")).unwrap();
    accounts.run_query(&save(DeviceStateChange::Presence(Presence::Connected, 5))).unwrap();

    let of_existing = [
        AccountQuery::SavePushToken { user: ada, device: id, token },
        save(DeviceStateChange::Visible(true)),
        save(DeviceStateChange::ProjectDirectory(None)),
        save(DeviceStateChange::Presence(Presence::Connected, 5)),
        AccountQuery::ForgetDevice { user: ada, device: id },
    ];
    for found in [true, false] {
        for query in &of_existing {
            assert_eq!(accounts.run_query(query), Ok(AccountQueryResult::Found(found)), "{query:?}");
        }
    }

    let change = AccountQuery::ChangeDevice { user: ada, device: id, name: None, relay_enabled: Some(false) };
    assert_eq!(accounts.run_query(&change), Ok(AccountQueryResult::Changed(None)));
    assert_eq!(accounts.run_query(&AccountQuery::PushTokens(ada)), Ok(AccountQueryResult::PushTokens(Vec::new())));
    assert_eq!(accounts.devices(ada), Ok(Vec::new()));

    let row = DeviceRow { last_seen_at_ms: Some(5), ..new_device_row(ada, 1, DeviceKind::Phone, "phone") };
    assert_eq!(
        accounts.find_device(id),
        Ok(Some(DeviceRow { forgotten: true, ..row.clone() })),
        "a forgotten device should keep its row"
    );

    assert_eq!(
        accounts.run_query(&save_device_query(ada, 1, DeviceKind::Phone, "phone")),
        Ok(AccountQueryResult::Saved(row, false))
    );
    assert_eq!(accounts.run_query(&AccountQuery::PushTokens(ada)), Ok(AccountQueryResult::PushTokens(Vec::new())));
}

fn a_device_update_changes_only_the_given_fields(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    accounts.run_query(&save_device_query(ada, 1, DeviceKind::Desktop, "one")).unwrap();

    let mut change = |user, name: Option<&str>, relay_enabled| {
        let name = name.map(str::to_owned);
        match accounts.run_query(&AccountQuery::ChangeDevice { user, device: device_id(1), name, relay_enabled }) {
            Ok(AccountQueryResult::Changed(row)) => row,
            other => panic!("{other:?}"),
        }
    };

    let mut row = new_device_row(ada, 1, DeviceKind::Desktop, "one");
    assert_eq!(change(ada, None, None), Some(row.clone()));
    row.relay_enabled = false;
    assert_eq!(change(ada, None, Some(false)), Some(row.clone()));
    row.name = "two".to_owned();
    assert_eq!(change(ada, Some("two"), None), Some(row.clone()));
    assert_eq!(change(bob, Some("three"), Some(true)), None);

    let changes = [
        DeviceStateChange::Visible(false),
        DeviceStateChange::ProjectDirectory(Some("/home/ada".to_owned())),
        DeviceStateChange::Presence(Presence::Reconnecting, 1 << 42),
    ];
    for (user, found) in [(bob, false), (ada, true)] {
        for change in changes.clone() {
            let query = AccountQuery::SaveStateChange { user, device: device_id(1), change };
            assert_eq!(accounts.run_query(&query), Ok(AccountQueryResult::Found(found)));
        }
    }

    let project_directory = Some("/home/ada".to_owned());
    let presence = Presence::Reconnecting;
    let last_seen_at_ms = Some(1 << 42);
    let row = DeviceRow { visible: false, project_directory, presence, last_seen_at_ms, ..row };
    assert_eq!(accounts.devices(ada), Ok(vec![row]));
}

fn a_registration_looks_up_its_credential_and_device(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    let (credential, _) = accounts.issue(ada, None).unwrap();
    accounts.run_query(&save_device_query(bob, 1, DeviceKind::Phone, "phone")).unwrap();
    let mut found =
        |credential, device| match accounts.run_query(&AccountQuery::Registration { credential, device }).unwrap() {
            AccountQueryResult::Registration(RegistrationFacts {
                minimum_version: Ok(ProtocolVersion::DEFAULT_MINIMUM),
                found: Ok(found),
            }) => found,
            other => panic!("{other:?}"),
        };
    let row = new_device_row(bob, 1, DeviceKind::Phone, "phone");
    assert_eq!(
        found(credential, Some(device_id(1))),
        (true, Some(row.clone())),
        "the device should be found in any account"
    );
    assert_eq!(found(credential, Some(device_id(2))), (true, None));
    assert_eq!(found(credential, None), (true, None));
    assert_eq!(found(CredentialId(bob.0), Some(device_id(1))), (false, Some(row)));
}

fn a_push_token_belongs_to_the_last_phone_that_saved_it(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    let bob = create_account(&mut accounts, "bob");
    for (user, number, kind) in [
        (ada, 1, DeviceKind::Phone),
        (ada, 2, DeviceKind::Phone),
        (ada, 3, DeviceKind::Desktop),
        (bob, 4, DeviceKind::Phone),
    ] {
        accounts.run_query(&save_device_query(user, number, kind, "")).unwrap();
    }

    // Too long for an index, and incompressible.
    let long: String = (0..64).map(|n: u8| SecretHash::from_secret(&[n]).hex()).collect();
    let token = |text: &str| PushToken { platform: Platform::Android, token: text.to_owned() };
    let mut give = |user, number, text| {
        let query = AccountQuery::SavePushToken { user, device: device_id(number), token: token(text) };
        accounts.run_query(&query).unwrap() == AccountQueryResult::Found(true)
    };

    assert!(give(ada, 1, "a") && give(ada, 2, "b") && give(ada, 2, &long), "a phone should accept a push token");
    assert!(!give(ada, 3, "c"), "a desktop must not have a push token");
    assert!(!give(ada, 4, "c") && give(bob, 4, "a"), "only the phone's current account may set its push token");

    let mut tokens = |user| accounts.run_query(&AccountQuery::PushTokens(user)).unwrap();
    assert_eq!(tokens(ada), AccountQueryResult::PushTokens(vec![token(&long)]));
    assert_eq!(tokens(bob), AccountQueryResult::PushTokens(vec![token("a")]));
}

fn presence_history_keeps_the_newest_entries_per_device(db: &TestDatabase) {
    let limits = AccountsLimits { history_max: 3, ..AccountsLimits::default() };
    let mut accounts = db.config_with_limits(limits).open_for_admin().unwrap();
    let ada = create_account(&mut accounts, "ada");
    for number in [1, 2] {
        accounts.run_query(&save_device_query(ada, number, DeviceKind::Desktop, "")).unwrap();
        for at_ms in 1..=5 {
            let change = DeviceStateChange::Presence(Presence::Connected, at_ms);
            accounts
                .run_query(&AccountQuery::SaveStateChange { user: ada, device: device_id(number), change })
                .unwrap();
        }
    }
    assert_eq!(db.query_integer("SELECT count(*) FROM presence_history"), 6);
    assert_eq!(db.query_integer("SELECT min(at_ms) FROM presence_history"), 3);
}

fn special_characters_are_stored_and_nul_is_replaced(db: &TestDatabase) {
    let mut accounts = db.open_for_admin();
    for (name, number) in ["'; DROP TABLE device; --", "\"$1\" \\ %_?", "𝄞\u{202e}\n\t", ""].into_iter().zip(1..) {
        let user = create_account(&mut accounts, name);
        assert_eq!(accounts.account(name), Ok(Some(user)));
        accounts.run_query(&save_device_query(user, number, DeviceKind::Desktop, name)).unwrap();
        assert_eq!(accounts.devices(user), Ok(vec![new_device_row(user, number, DeviceKind::Desktop, name)]));
    }
    let user = create_account(&mut accounts, "eve");
    accounts.run_query(&save_device_query(user, 9, DeviceKind::Desktop, "a\0b")).unwrap();
    assert_eq!(
        accounts.devices(user).unwrap().remove(0).name,
        "a\u{fffd}b",
        "NUL should be replaced, because PostgreSQL cannot store it"
    );
}

fn revocations_are_numbered_in_commit_order(db: &TestDatabase) {
    const EACH: i64 = 20;
    let mut accounts = db.open_for_admin();
    let ada = create_account(&mut accounts, "ada");
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut accounts = db.open_for_admin();
                for _ in 0..EACH {
                    let (credential, _) = accounts.issue(ada, None).unwrap();
                    assert!(accounts.revoke_token_or_key(credential, true).unwrap());
                }
            });
        }
        // A reader that continues from the last number must miss none.
        let mut seen = 0;
        while seen < 2 * EACH {
            for (number, ..) in accounts.list_revocations_after(seen).unwrap() {
                seen += 1;
                assert_eq!(number, seen);
            }
        }
    });
}

fn concurrent_migrations_of_an_empty_database_succeed(db: &TestDatabase) {
    std::thread::scope(|scope| {
        for number in 0..8 {
            scope.spawn(move || db.open_for_admin().add_account(&number.to_string()).unwrap().unwrap());
        }
    });
    assert_eq!(db.query_integer("SELECT count(*) FROM account"), 8);
}

fn a_newer_schema_is_refused_and_left_alone(db: &TestDatabase) {
    db.open_for_admin();
    db.execute_sql("INSERT INTO accounts_schema VALUES (99)");
    let newer = "cannot use the account database: cannot create or upgrade the tables: the database has schema 4, but \
                 this version supports only up to 3; upgrade aep-relay";
    assert_eq!(db.config.open_for_admin().unwrap_err().to_string(), newer);
    assert_eq!(OpenAccounts::open(&db.config).unwrap_err().to_string(), newer);
    assert_eq!(db.query_integer("SELECT count(*) FROM accounts_schema"), 4);
}
