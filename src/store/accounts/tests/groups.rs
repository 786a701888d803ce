//! Tests of queries that wait together, and so run in groups.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::store::accounts::query::VerifiedJwt;

on_every_database! {
    grouped_changes_see_the_earlier_changes_of_their_account
    a_new_jwt_signs_in_twice_in_one_group_and_a_revoked_one_never
    a_damaged_row_fails_only_its_account
    lists_that_exceed_their_share_of_a_group_are_returned_whole
}

/// Queues all queries before the thread starts. Returns their results in the same order.
fn run_together(db: &TestDatabase, queries: impl IntoIterator<Item = AccountQuery>) -> Vec<AccountQueryResult> {
    let limits = AccountsLimits { query_timeout: Duration::from_secs(120), ..AccountsLimits::default() };
    let accounts = OpenAccounts::open(&db.config_with_limits(limits)).unwrap();
    for (token, query) in (0..).zip(queries) {
        assert!(accounts.handle().submit_query(CORE, token, query, SlotPool::General));
    }

    let running = RunningAccounts::start(accounts);
    let messages = running.messages.clone();
    running.stop();

    let results = messages.try_iter().filter_map(|message| match message {
        AccountsMessage::QueryResult(_, token, result) => Some((token, result)),
        AccountsMessage::Revoked(..) | AccountsMessage::DeviceDeleted(..) => None,
    });
    results.collect::<BTreeMap<_, _>>().into_values().collect()
}

fn add_account(db: &TestDatabase, name: &str) -> UserId {
    db.open_for_admin().add_account(name).unwrap().unwrap()
}

fn connected_query(user: UserId, number: u128) -> AccountQuery {
    AccountQuery::SaveStateChange {
        user,
        device: device_id(number),
        change: DeviceStateChange::Presence(Presence::Connected, 5),
    }
}

fn grouped_changes_see_the_earlier_changes_of_their_account(db: &TestDatabase) {
    use AccountQueryResult::{Caller, Devices, Found, Saved};

    let user = add_account(db, "ada");
    let [first, second, third] = [(); 3].map(|()| db.open_for_admin().issue(user, None).unwrap().0);
    let save = |number| save_device_query(user, number, DeviceKind::Phone, "");
    let row = |number| new_device_row(user, number, DeviceKind::Phone, "");
    let connected = DeviceRow { presence: Presence::Connected, last_seen_at_ms: Some(5), ..row(1) };
    let token = PushToken { platform: Platform::from_name("ios").unwrap(), token: "t".to_owned() };
    let save_token = AccountQuery::SavePushToken { user, device: device_id(1), token: token.clone() };

    let steps = [
        (save(1), Saved(row(1), true)),
        (AccountQuery::Devices(user), Devices(vec![row(1)])),
        (save(1), Saved(row(1), false)),
        (save(2), Saved(row(2), true)),
        (save_token.with_credential(first), Found(true)),
        (connected_query(user, 1).with_credential(second), Found(true)),
        (connected_query(user, 2).with_credential(third), Found(true)),
        (AccountQuery::ForgetDevice { user, device: device_id(2) }, Found(true)),
        (connected_query(user, 2), Found(false)),
        (save(3).with_credential(third), Caller(None)),
        (AccountQuery::Devices(user), Devices(vec![connected])),
    ];
    let (queries, expected): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    assert_eq!(run_together(db, queries), expected);

    // The pushes depend on the credential that the phone used last.
    assert!(db.open_for_admin().revoke_token_or_key(first, true).unwrap());
    assert_eq!(run_together(db, [AccountQuery::PushTokens(user)]), [AccountQueryResult::PushTokens(vec![token])]);
}

fn a_new_jwt_signs_in_twice_in_one_group_and_a_revoked_one_never(db: &TestDatabase) {
    let jwt = |number| CredentialId(device_id(number).0);
    let sign_in = |number| {
        AccountQuery::SignIn(Box::new(VerifiedJwt {
            account: "ada".to_owned(),
            credential: jwt(number),
            expires_ms: u64::MAX,
            issued_ms: None,
            id: None,
        }))
    };
    let accounts_of = |jwts: [u128; 3]| -> Vec<_> {
        let account = |result| match result {
            AccountQueryResult::Caller(caller) => caller.map(|caller| caller.user),
            other => panic!("{other:?}"),
        };
        run_together(db, jwts.map(sign_in)).into_iter().map(account).collect()
    };

    let signed_in = accounts_of([1, 1, 2]);
    let ada = db.open_for_admin().account("ada").unwrap().unwrap();
    assert_eq!(signed_in, [Some(ada); 3]);
    assert_eq!(db.query_integer("SELECT count(*) FROM credential"), 2);

    run_together(db, [AccountQuery::Revoke(jwt(1))]);
    assert_eq!(accounts_of([3, 1, 1]), [Some(ada), None, None]);
}

fn a_damaged_row_fails_only_its_account(db: &TestDatabase) {
    let accounts = [(add_account(db, "ada"), 1), (add_account(db, "bob"), 2), (add_account(db, "cy"), 3)];
    run_together(db, accounts.map(|(user, number)| save_device_query(user, number, DeviceKind::Phone, "")));

    let damaged = device_id(2);
    db.execute_sql(&format!(
        "UPDATE device SET kind = 'damaged' WHERE id = '{damaged}';
         INSERT INTO presence_history VALUES ('{damaged}', 1, 0, 'offline')"
    ));

    let queries: [fn(UserId, u128) -> AccountQuery; 4] = [
        connected_query,
        |user, _| AccountQuery::Devices(user),
        |user, number| AccountQuery::Registration { credential: CredentialId(user.0), device: Some(device_id(number)) },
        |user, number| AccountQuery::ChangeDevice {
            user,
            device: device_id(number),
            name: None,
            relay_enabled: Some(false),
        },
    ];
    for query in queries {
        let results = run_together(db, accounts.map(|(user, number)| query(user, number)));
        let failed = results.iter().map(|result| {
            matches!(
                result,
                AccountQueryResult::Failed(_)
                    | AccountQueryResult::Registration(RegistrationFacts { found: Err(_), .. })
            )
        });
        assert_eq!(failed.collect::<Vec<_>>(), [false, true, false], "{results:?}");
    }

    assert_eq!(db.query_integer("SELECT count(*) FROM device WHERE presences = 1"), 2);
    assert_eq!(db.query_integer("SELECT count(*) FROM device WHERE relay_enabled = 0"), 2);
}

fn lists_that_exceed_their_share_of_a_group_are_returned_whole(db: &TestDatabase) {
    let [many, wide, small] = ["many", "wide", "small"].map(|name| add_account(db, name));
    let owners = [wide, small].into_iter().chain([many; 60]);
    run_together(db, owners.zip(0..).map(|(user, number)| save_device_query(user, number, DeviceKind::Phone, "")));
    db.execute_sql(&format!(
        "UPDATE device SET project_directory = CASE WHEN account = '{wide}' THEN '{}' ELSE 'short' END;
         INSERT INTO push_token (device, hash, platform, token) SELECT id, id, 'ios', id FROM device",
        "é".repeat(2000)
    ));

    let mut accounts = db.open_for_admin();
    for list in [AccountQuery::Devices, AccountQuery::PushTokens] {
        let queries: Vec<_> = [many, many, wide].into_iter().chain([small; 200]).map(list).collect();
        let expected: Vec<_> = queries.iter().map(|query| accounts.run_query(query).unwrap()).collect();
        assert_eq!(run_together(db, queries), expected);
    }
}

#[test]
fn a_device_list_waits_for_only_one_group_of_a_crowd() {
    let mut accounts = SimulatedAccounts::new();
    let handle = accounts.accounts_handle();
    assert!((1..=400).all(|number| handle.submit_query(
        CORE,
        0,
        connected_query(UserId(device_id(number).0), number),
        SlotPool::General
    )));

    let list = AccountQuery::Devices(accounts.add_user("ada"));
    assert!(handle.submit_query(CORE, 7, list, SlotPool::DeviceLists));

    let results = accounts.step(usize::MAX);
    assert_eq!(results.iter().position(|result| matches!(result, AccountsMessage::QueryResult(_, 7, _))), Some(250));
}

#[test]
fn changes_that_cannot_share_a_group_keep_their_positions_beside_a_busy_account() {
    let mut accounts = SimulatedAccounts::new();
    let [busy, user] = ["busy", "ada"].map(|name| accounts.add_user(name));
    let handle = accounts.accounts_handle();
    assert!((0..300).all(|_| handle.submit_query(CORE, 0, connected_query(busy, 9), SlotPool::General)));

    for number in 1..=3 {
        assert!(handle.submit_query(
            CORE,
            7,
            save_device_query(user, number, DeviceKind::Phone, ""),
            SlotPool::General
        ));
        assert!(handle.submit_query(
            CORE,
            7,
            AccountQuery::ForgetDevice { user, device: device_id(number) },
            SlotPool::General
        ));
    }

    let results = accounts.step(usize::MAX);
    let last = results.iter().rposition(|result| matches!(result, AccountsMessage::QueryResult(_, 7, _))).unwrap();
    assert!(last < 20, "{last} results came first");
}
