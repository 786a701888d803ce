//! Tests of the account store, on SQLite and PostgreSQL.

use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, unbounded};

use super::ids::{CredentialId, DeviceId, UserId};
use super::question::{AccountAnswer, AccountFault, AccountQuestion, AccountsTold, RegistrationFacts};
use super::rows::{DeviceKind, DeviceNote, DeviceRow, Platform, Presence, PushToken, Scopes};
use super::secret::SecretHash;
use super::sql::SqlValue;
use super::version::ProtocolVersion;
use super::*;
use crate::engine::service::CoreId;
use crate::store::tests::{Scratch, ScratchSchema};

mod faults;
mod operations;
mod speed;
mod thread;

struct TestDatabase {
    config: AccountsConfig,
    scratch: Scratch,
    schema: Option<ScratchSchema>,
}

impl TestDatabase {
    fn sqlite() -> Self {
        let scratch = Scratch::new();
        let data_dir = scratch.path().to_owned();
        let config = AccountsConfig { data_dir, database_url: None, policy: None, limits: AccountsLimits::default() };
        Self { config, scratch, schema: None }
    }

    /// Creates a schema in the database at `AEP_TEST_POSTGRES`.
    fn postgres() -> Self {
        let schema = ScratchSchema::new();
        let mut db = Self::sqlite();
        db.config.database_url = Some(schema.url());
        db.schema = Some(schema);
        db
    }

    /// Returns the settings with other limits.
    fn with_limits(&self, limits: AccountsLimits) -> AccountsConfig {
        AccountsConfig { limits, ..self.config.clone() }
    }

    fn administer(&self) -> AccountsDatabase {
        self.config.administer().unwrap()
    }

    /// Runs a query that returns one integer.
    fn count(&self, statement: &'static str) -> i64 {
        let mut row = self.config.engine().unwrap().run(statement, &[]).unwrap().remove(0);
        row.next(SqlValue::integer).unwrap()
    }

    fn run(&self, statements: &str) {
        self.config.engine().unwrap().run_all(statements).unwrap();
    }
}

/// Runs each function as a test on both engines.
macro_rules! on_every_database {
    ($($name:ident)+) => {
        mod on_sqlite {
            $(#[test]
            fn $name() {
                super::$name(&super::TestDatabase::sqlite());
            })+
        }
        mod on_postgres {
            $(#[test]
            #[ignore = "needs PostgreSQL"]
            fn $name() {
                super::$name(&super::TestDatabase::postgres());
            })+
        }
    };
}
use on_every_database;

struct RunningAccounts {
    handle: AccountsHandle,
    told: Receiver<AccountsTold>,
    thread: JoinHandle<()>,
}

const CORE: CoreId = CoreId(3);

impl RunningAccounts {
    fn start(accounts: OpenAccounts) -> Self {
        let (sender, told) = unbounded();
        let handle = accounts.handle();
        let tell = move |one| sender.send(one).unwrap();
        let thread = accounts.start("127.0.0.1:8787", Arc::default(), tell).unwrap();
        Self { handle, told, thread }
    }

    fn of(config: &AccountsConfig) -> Self {
        Self::start(OpenAccounts::open(config).unwrap())
    }

    /// Runs a query. Panics if another message precedes its result.
    fn ask(&self, question: AccountQuestion) -> AccountAnswer {
        assert!(self.handle.ask(CORE, 7, question));
        self.answer()
    }

    fn answer(&self) -> AccountAnswer {
        match self.told.recv().unwrap() {
            AccountsTold::Answer(CORE, 7, answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    fn end(self) {
        drop(self.handle);
        self.thread.join().unwrap();
    }
}

fn bearer(secret: &str) -> AccountQuestion {
    AccountQuestion::Bearer(SecretHash::of(secret.as_bytes()))
}

fn device(number: u128) -> DeviceId {
    DeviceId(uuid::Uuid::from_u128(number))
}

fn save(user: UserId, number: u128, kind: DeviceKind, name: &str) -> AccountQuestion {
    AccountQuestion::SaveDevice { user, device: device(number), kind, name: name.to_owned() }
}

/// Returns the row of a newly added device.
fn fresh(user: UserId, number: u128, kind: DeviceKind, name: &str) -> DeviceRow {
    DeviceRow {
        id: device(number),
        user,
        kind,
        name: name.to_owned(),
        relay_enabled: true,
        forgotten: false,
        visible: true,
        project_directory: None,
        presence: Presence::Offline,
        last_seen_at_ms: None,
    }
}
