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
    a_push_token_belongs_to_the_last_phone_that_named_it
    the_newest_presences_of_a_device_are_kept
    special_characters_are_stored_and_nul_is_replaced
    revocations_are_numbered_in_commit_order
    concurrent_migrations_of_an_empty_database_succeed
    a_newer_schema_is_refused_and_left_alone
}

fn account(accounts: &mut AccountsDatabase, name: &str) -> UserId {
    accounts.add_account(name).unwrap().unwrap()
}

fn a_secret_authenticates_until_it_is_revoked(db: &TestDatabase) {
    let mut accounts = db.administer();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    let read_only = Scopes { read: true, ..Scopes::default() };
    let (token, token_secret) = accounts.issue(ada, None).unwrap();
    let (key, key_secret) = accounts.issue(bob, Some(read_only)).unwrap();
    let of = |secret: &str| match db.administer().answer(&bearer(secret)).unwrap() {
        AccountAnswer::Bearer(bearer) => bearer.map(|b| (b.user, b.credential, b.scopes, b.is_signed_in)),
        other => panic!("{other:?}"),
    };
    assert_eq!(of(&token_secret), Some((ada, token, Scopes::ALL, true)));
    assert_eq!(of(&key_secret), Some((bob, key, read_only, false)));
    assert_eq!(of("x' OR 1 = 1 --"), None);
    assert!(
        !accounts.end(key, true).unwrap() && !accounts.end(token, false).unwrap(),
        "a key must not be revoked as a token, nor a token as a key"
    );
    assert_eq!(accounts.answer(&AccountQuestion::Revoke(token)), Ok(AccountAnswer::Found(true)));
    assert_eq!(accounts.answer(&AccountQuestion::Revoke(token)), Ok(AccountAnswer::Found(false)));
    assert!(accounts.end(key, false).unwrap() && !accounts.end(key, false).unwrap());
    assert_eq!((of(&token_secret), of(&key_secret)), (None, None));
    assert_eq!(accounts.revoked_after(0), Ok(vec![(1, ada, token), (2, bob, key)]));
    assert_eq!(accounts.revoked_after(1), Ok(vec![(2, bob, key)]));
}

fn a_name_belongs_to_one_account(db: &TestDatabase) {
    let mut accounts = db.administer();
    let ada = account(&mut accounts, "ada");
    assert_eq!(accounts.add_account("ada"), Ok(None));
    assert_eq!(accounts.account("ada"), Ok(Some(ada)));
    assert_eq!(accounts.account("Ada"), Ok(None));
}

fn a_device_has_one_owner_and_one_type(db: &TestDatabase) {
    let mut accounts = db.administer();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    let mut saved = |user, kind, name| accounts.answer(&save(user, 1, kind, name)).unwrap();
    let mut row = fresh(ada, 1, DeviceKind::Desktop, "büro");
    assert_eq!(saved(ada, DeviceKind::Desktop, "büro"), AccountAnswer::Saved(row.clone(), true));
    row.name = "office".to_owned();
    assert_eq!(saved(ada, DeviceKind::Desktop, "office"), AccountAnswer::Saved(row.clone(), false));
    let refused = |answer| matches!(answer, AccountAnswer::Conflict(_));
    assert!(refused(saved(ada, DeviceKind::Phone, "x")) && refused(saved(bob, DeviceKind::Desktop, "x")));
    assert_eq!((accounts.devices(ada), accounts.devices(bob)), (Ok(vec![row]), Ok(Vec::new())));
}

fn devices_above_the_limit_are_refused(db: &TestDatabase) {
    let limits = AccountsLimits { devices_max: 2, ..AccountsLimits::default() };
    let mut accounts = db.with_limits(limits).administer().unwrap();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    let mut is_saved = |user, number| match accounts.answer(&save(user, number, DeviceKind::Phone, "")).unwrap() {
        AccountAnswer::Saved(..) => true,
        AccountAnswer::Conflict(_) => false,
        other => panic!("{other:?}"),
    };
    assert!(is_saved(ada, 1) && is_saved(ada, 2) && !is_saved(ada, 3) && is_saved(ada, 2) && is_saved(bob, 4));
    let forget = AccountQuestion::ForgetDevice { user: ada, device: device(1) };
    assert_eq!(db.administer().answer(&forget), Ok(AccountAnswer::Found(true)));
    assert!(is_saved(ada, 3) && !is_saved(ada, 1), "a forgotten device that returns should count against the limit");
}

fn a_deleted_device_is_not_found_until_it_is_saved_again(db: &TestDatabase) {
    let mut accounts = db.administer();
    let ada = account(&mut accounts, "ada");
    let id = device(1);
    let token = PushToken { platform: Platform::Ios, token: "t".to_owned() };
    let note = |note| AccountQuestion::Note { user: ada, device: id, note };
    accounts.answer(&save(ada, 1, DeviceKind::Phone, "phone")).unwrap();
    accounts.answer(&note(DeviceNote::Presence(Presence::Connected, 5))).unwrap();
    let of_existing = [
        AccountQuestion::SavePushToken { user: ada, device: id, token },
        note(DeviceNote::Visible(true)),
        note(DeviceNote::ProjectDirectory(None)),
        note(DeviceNote::Presence(Presence::Connected, 5)),
        AccountQuestion::ForgetDevice { user: ada, device: id },
    ];
    for found in [true, false] {
        for question in &of_existing {
            assert_eq!(accounts.answer(question), Ok(AccountAnswer::Found(found)), "{question:?}");
        }
    }
    let change = AccountQuestion::ChangeDevice { user: ada, device: id, name: None, relay_enabled: Some(false) };
    assert_eq!(accounts.answer(&change), Ok(AccountAnswer::Changed(None)));
    assert_eq!(accounts.answer(&AccountQuestion::PushTokens(ada)), Ok(AccountAnswer::PushTokens(Vec::new())));
    assert_eq!(accounts.devices(ada), Ok(Vec::new()));
    let row = DeviceRow { last_seen_at_ms: Some(5), ..fresh(ada, 1, DeviceKind::Phone, "phone") };
    assert_eq!(
        accounts.device(id),
        Ok(Some(DeviceRow { forgotten: true, ..row.clone() })),
        "a forgotten device should keep its row"
    );
    assert_eq!(accounts.answer(&save(ada, 1, DeviceKind::Phone, "phone")), Ok(AccountAnswer::Saved(row, false)));
    assert_eq!(accounts.answer(&AccountQuestion::PushTokens(ada)), Ok(AccountAnswer::PushTokens(Vec::new())));
}

fn a_device_update_changes_only_the_given_fields(db: &TestDatabase) {
    let mut accounts = db.administer();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    accounts.answer(&save(ada, 1, DeviceKind::Desktop, "one")).unwrap();
    let mut change = |user, name: Option<&str>, relay_enabled| {
        let name = name.map(str::to_owned);
        match accounts.answer(&AccountQuestion::ChangeDevice { user, device: device(1), name, relay_enabled }) {
            Ok(AccountAnswer::Changed(row)) => row,
            other => panic!("{other:?}"),
        }
    };
    let mut row = fresh(ada, 1, DeviceKind::Desktop, "one");
    assert_eq!(change(ada, None, None), Some(row.clone()));
    row.relay_enabled = false;
    assert_eq!(change(ada, None, Some(false)), Some(row.clone()));
    row.name = "two".to_owned();
    assert_eq!(change(ada, Some("two"), None), Some(row.clone()));
    assert_eq!(change(bob, Some("three"), Some(true)), None);
    let notes = [
        DeviceNote::Visible(false),
        DeviceNote::ProjectDirectory(Some("/home/ada".to_owned())),
        DeviceNote::Presence(Presence::Reconnecting, 1 << 42),
    ];
    for (user, found) in [(bob, false), (ada, true)] {
        for note in notes.clone() {
            let note = AccountQuestion::Note { user, device: device(1), note };
            assert_eq!(accounts.answer(&note), Ok(AccountAnswer::Found(found)));
        }
    }
    let project_directory = Some("/home/ada".to_owned());
    let (presence, last_seen_at_ms) = (Presence::Reconnecting, Some(1 << 42));
    let row = DeviceRow { visible: false, project_directory, presence, last_seen_at_ms, ..row };
    assert_eq!(accounts.devices(ada), Ok(vec![row]));
}

fn a_registration_looks_up_its_credential_and_device(db: &TestDatabase) {
    let mut accounts = db.administer();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    let (credential, _) = accounts.issue(ada, None).unwrap();
    accounts.answer(&save(bob, 1, DeviceKind::Phone, "phone")).unwrap();
    let mut found = |credential, device| match accounts
        .answer(&AccountQuestion::Registration { credential, device })
        .unwrap()
    {
        AccountAnswer::Registration(RegistrationFacts { floor: Ok(ProtocolVersion::FLOOR), found: Ok(found) }) => found,
        other => panic!("{other:?}"),
    };
    let row = fresh(bob, 1, DeviceKind::Phone, "phone");
    assert_eq!(
        found(credential, Some(device(1))),
        (true, Some(row.clone())),
        "the device should be found in any account"
    );
    assert_eq!(found(credential, Some(device(2))), (true, None));
    assert_eq!(found(credential, None), (true, None));
    assert_eq!(found(CredentialId(bob.0), Some(device(1))), (false, Some(row)));
}

fn a_push_token_belongs_to_the_last_phone_that_named_it(db: &TestDatabase) {
    let mut accounts = db.administer();
    let (ada, bob) = (account(&mut accounts, "ada"), account(&mut accounts, "bob"));
    for (user, number, kind) in [
        (ada, 1, DeviceKind::Phone),
        (ada, 2, DeviceKind::Phone),
        (ada, 3, DeviceKind::Desktop),
        (bob, 4, DeviceKind::Phone),
    ] {
        accounts.answer(&save(user, number, kind, "")).unwrap();
    }
    // Too long for an index, and incompressible.
    let long: String = (0..64).map(|n: u8| SecretHash::of(&[n]).hex()).collect();
    let token = |text: &str| PushToken { platform: Platform::Android, token: text.to_owned() };
    let mut give = |user, number, text| {
        let question = AccountQuestion::SavePushToken { user, device: device(number), token: token(text) };
        accounts.answer(&question).unwrap() == AccountAnswer::Found(true)
    };
    assert!(give(ada, 1, "a") && give(ada, 2, "b") && give(ada, 2, &long), "a phone should accept a push token");
    assert!(!give(ada, 3, "c"), "a desktop must not have a push token");
    assert!(!give(ada, 4, "c") && give(bob, 4, "a"), "only the phone's current account may set its push token");
    let mut tokens = |user| accounts.answer(&AccountQuestion::PushTokens(user)).unwrap();
    assert_eq!(tokens(ada), AccountAnswer::PushTokens(vec![token(&long)]));
    assert_eq!(tokens(bob), AccountAnswer::PushTokens(vec![token("a")]));
}

fn the_newest_presences_of_a_device_are_kept(db: &TestDatabase) {
    let limits = AccountsLimits { history_max: 3, ..AccountsLimits::default() };
    let mut accounts = db.with_limits(limits).administer().unwrap();
    let ada = account(&mut accounts, "ada");
    for number in [1, 2] {
        accounts.answer(&save(ada, number, DeviceKind::Desktop, "")).unwrap();
        for at_ms in 1..=5 {
            let note = DeviceNote::Presence(Presence::Connected, at_ms);
            accounts.answer(&AccountQuestion::Note { user: ada, device: device(number), note }).unwrap();
        }
    }
    assert_eq!(db.count("SELECT count(*) FROM presence_history"), 6);
    assert_eq!(db.count("SELECT min(at_ms) FROM presence_history"), 3);
}

fn special_characters_are_stored_and_nul_is_replaced(db: &TestDatabase) {
    let mut accounts = db.administer();
    for (name, number) in ["'; DROP TABLE device; --", "\"$1\" \\ %_?", "𝄞\u{202e}\n\t", ""].into_iter().zip(1..) {
        let user = account(&mut accounts, name);
        assert_eq!(accounts.account(name), Ok(Some(user)));
        accounts.answer(&save(user, number, DeviceKind::Desktop, name)).unwrap();
        assert_eq!(accounts.devices(user), Ok(vec![fresh(user, number, DeviceKind::Desktop, name)]));
    }
    let user = account(&mut accounts, "eve");
    accounts.answer(&save(user, 9, DeviceKind::Desktop, "a\0b")).unwrap();
    assert_eq!(
        accounts.devices(user).unwrap().remove(0).name,
        "a\u{fffd}b",
        "NUL should be replaced, because PostgreSQL cannot store it"
    );
}

fn revocations_are_numbered_in_commit_order(db: &TestDatabase) {
    const EACH: i64 = 20;
    let mut accounts = db.administer();
    let ada = account(&mut accounts, "ada");
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut accounts = db.administer();
                for _ in 0..EACH {
                    let (credential, _) = accounts.issue(ada, None).unwrap();
                    assert!(accounts.end(credential, true).unwrap());
                }
            });
        }
        // A reader that continues from the last number must miss none.
        let mut seen = 0;
        while seen < 2 * EACH {
            for (number, ..) in accounts.revoked_after(seen).unwrap() {
                seen += 1;
                assert_eq!(number, seen);
            }
        }
    });
}

fn concurrent_migrations_of_an_empty_database_succeed(db: &TestDatabase) {
    std::thread::scope(|scope| {
        for number in 0..8 {
            scope.spawn(move || db.administer().add_account(&number.to_string()).unwrap().unwrap());
        }
    });
    assert_eq!(db.count("SELECT count(*) FROM account"), 8);
}

fn a_newer_schema_is_refused_and_left_alone(db: &TestDatabase) {
    db.administer();
    db.run("INSERT INTO accounts_schema VALUES (99)");
    let newer = "cannot use the account database: cannot create or upgrade the tables: the database has schema 4, but \
                 this version supports only up to 3; upgrade aep-relay";
    assert_eq!(db.config.administer().unwrap_err().to_string(), newer);
    assert_eq!(OpenAccounts::open(&db.config).unwrap_err().to_string(), newer);
    assert_eq!(db.count("SELECT count(*) FROM accounts_schema"), 4);
}
