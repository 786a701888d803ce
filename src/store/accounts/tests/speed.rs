//! Measures registrations per second after a restart: `cargo test --release --lib store::accounts::tests::speed --
//! --ignored --nocapture`.

use std::time::Instant;

use super::*;

const DEVICES: u64 = 20_000;
/// Devices per account.
const EACH: u64 = 20;

#[test]
#[ignore = "a measurement"]
fn measure_registration_rate_on_sqlite() {
    measure_registration_rate(&TestDatabase::sqlite());
}

#[test]
#[ignore = "a measurement"]
fn measure_registration_rate_on_postgres() {
    measure_registration_rate(&TestDatabase::postgres());
}

/// Authenticates, validates and saves the presence of each device, 400 at a time.
fn measure_registration_rate(site: &TestDatabase) {
    let mut accounts = site.open_for_admin();
    let users: Vec<(UserId, CredentialId, String)> = (0..DEVICES / EACH)
        .map(|number| {
            let user = accounts.add_account(&number.to_string()).unwrap().unwrap();
            let (credential, secret) = accounts.issue(user, None).unwrap();
            (user, credential, secret)
        })
        .collect();

    let of = |number: u64| &users[(number / EACH) as usize];
    let all: Vec<AccountQuery> =
        (0..DEVICES).map(|number| save_device_query(of(number).0, number.into(), DeviceKind::Desktop, "")).collect();
    all.chunks(1000).for_each(|some| {
        drop(
            accounts.transaction(|db| some.iter().map(|one| db.run_query(one)).collect::<SqlResult<Vec<_>>>()).unwrap(),
        )
    });

    let running = RunningAccounts::from_config(&site.config);
    let begun = Instant::now();
    let submit = |number: u64, query| assert!(running.handle.submit_query(CORE, number, query, SlotPool::General));
    let begin = |number| submit(number, authentication_query(&of(number).2));
    (0..400).for_each(begin);

    let mut next = 400;
    let mut saved = 0;
    while saved < DEVICES {
        let AccountsMessage::QueryResult(_, number, result) = running.messages.recv().unwrap() else { continue };
        let (user, credential, _) = of(number);
        let device = device_id(number.into());
        match result {
            AccountQueryResult::Caller(Some(_)) => {
                submit(number, AccountQuery::Registration { credential: *credential, device: Some(device) });
            }
            AccountQueryResult::Registration(RegistrationFacts { found: Ok((true, Some(_))), .. }) => {
                let change = DeviceStateChange::Presence(Presence::Connected, 1);
                submit(
                    number,
                    AccountQuery::SaveStateChange { user: *user, device, change }.with_credential(*credential),
                );
            }
            AccountQueryResult::Found(true) => {
                saved += 1;
                if next < DEVICES {
                    begin(next);
                    next += 1;
                }
            }
            other => panic!("{other:?}"),
        }
    }

    println!("{:.0} registrations a second", DEVICES as f64 / begun.elapsed().as_secs_f64());
    running.stop();
}
