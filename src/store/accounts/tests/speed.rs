//! Measures registrations per second after a restart: `cargo test --release --lib store::accounts::tests::speed --
//! --ignored --nocapture`.

use std::time::Instant;

use super::*;

const DEVICES: u64 = 20_000;
/// Devices per account.
const EACH: u64 = 20;

#[test]
#[ignore = "a measurement"]
fn registrations_on_sqlite() {
    measure(&TestDatabase::sqlite());
}

#[test]
#[ignore = "a measurement"]
fn registrations_on_postgres() {
    measure(&TestDatabase::postgres());
}

/// Authenticates, validates and saves the presence of each device, 400 at a time.
fn measure(site: &TestDatabase) {
    let mut accounts = site.administer();
    let users: Vec<(UserId, CredentialId, String)> = (0..DEVICES / EACH)
        .map(|number| {
            let user = accounts.add_account(&number.to_string()).unwrap().unwrap();
            let (credential, secret) = accounts.issue(user, None).unwrap();
            (user, credential, secret)
        })
        .collect();
    let of = |number: u64| &users[(number / EACH) as usize];
    let all: Vec<AccountQuestion> =
        (0..DEVICES).map(|number| save(of(number).0, number.into(), DeviceKind::Desktop, "")).collect();
    all.chunks(1000).for_each(|some| {
        drop(accounts.transaction(|db| some.iter().map(|one| db.answer(one)).collect::<SqlResult<Vec<_>>>()).unwrap())
    });
    let running = RunningAccounts::of(&site.config);
    let begun = Instant::now();
    let ask = |number: u64, question| assert!(running.handle.ask(CORE, number, question));
    let begin = |number| ask(number, bearer(&of(number).2));
    (0..400).for_each(begin);
    let (mut next, mut noted) = (400, 0);
    while noted < DEVICES {
        let AccountsTold::Answer(_, number, answer) = running.told.recv().unwrap() else { continue };
        let (user, credential, _) = of(number);
        let device = device(number.into());
        match answer {
            AccountAnswer::Bearer(Some(_)) => {
                ask(number, AccountQuestion::Registration { credential: *credential, device: Some(device) });
            }
            AccountAnswer::Registration(RegistrationFacts { found: Ok((true, Some(_))), .. }) => {
                let note = DeviceNote::Presence(Presence::Connected, 1);
                ask(number, AccountQuestion::Note { user: *user, device, note }.with_credential(*credential));
            }
            AccountAnswer::Found(true) => {
                noted += 1;
                if next < DEVICES {
                    begin(next);
                    next += 1;
                }
            }
            other => panic!("{other:?}"),
        }
    }
    println!("{:.0} registrations a second", DEVICES as f64 / begun.elapsed().as_secs_f64());
    running.end();
}
