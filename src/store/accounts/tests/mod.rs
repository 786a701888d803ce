//! Tests of the account store, on SQLite and PostgreSQL.

use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, unbounded};

use super::handle::SlotPool;
use super::ids::{CredentialId, DeviceId, UserId};
use super::query::{AccountQuery, AccountQueryError, AccountQueryResult, AccountsMessage, RegistrationFacts};
use super::rows::{DeviceKind, DeviceRow, DeviceStateChange, Platform, Presence, PushToken, Scopes};
use super::secret::SecretHash;
use super::sql::SqlValue;
use super::version_policy::ProtocolVersion;
use super::*;
use crate::engine::service::CoreId;
use crate::store::tests::{ScratchDirectory, ScratchSchema};

mod groups;
mod operations;
mod outages;
mod speed;
mod worker_thread;

struct TestDatabase {
    config: AccountsConfig,
    scratch: ScratchDirectory,
    schema: Option<ScratchSchema>,
}

impl TestDatabase {
    fn sqlite() -> Self {
        let scratch = ScratchDirectory::new();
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
    fn config_with_limits(&self, limits: AccountsLimits) -> AccountsConfig {
        AccountsConfig { limits, ..self.config.clone() }
    }

    fn open_for_admin(&self) -> AccountsDatabase {
        self.config.open_for_admin().unwrap()
    }

    /// Runs a query that returns one integer.
    fn query_integer(&self, statement: &'static str) -> i64 {
        let mut row = self.config.open_sql_engine().unwrap().run(statement, &[]).unwrap().remove(0);
        row.next(SqlValue::integer).unwrap()
    }

    fn execute_sql(&self, statements: &str) {
        self.config.open_sql_engine().unwrap().execute_batch(statements).unwrap();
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
    messages: Receiver<AccountsMessage>,
    thread: JoinHandle<()>,
}

const CORE: CoreId = CoreId(3);

impl RunningAccounts {
    fn start(accounts: OpenAccounts) -> Self {
        let (sender, messages) = unbounded();
        let handle = accounts.handle();
        let on_message = move |one| sender.send(one).unwrap();
        let thread = accounts.start("127.0.0.1:8787", Arc::default(), on_message).unwrap();
        Self { handle, messages, thread }
    }

    fn from_config(config: &AccountsConfig) -> Self {
        Self::start(OpenAccounts::open(config).unwrap())
    }

    /// Runs a query. Panics if another message precedes its result.
    fn run_query(&self, query: AccountQuery) -> AccountQueryResult {
        assert!(self.handle.submit_query(CORE, 7, query, SlotPool::General));
        self.receive_result()
    }

    fn receive_result(&self) -> AccountQueryResult {
        match self.messages.recv().unwrap() {
            AccountsMessage::QueryResult(CORE, 7, result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn stop(self) {
        drop(self.handle);
        self.thread.join().unwrap();
    }
}

fn authentication_query(secret: &str) -> AccountQuery {
    AccountQuery::Authenticate(SecretHash::from_secret(secret.as_bytes()))
}

fn device_id(number: u128) -> DeviceId {
    DeviceId(uuid::Uuid::from_u128(number))
}

fn save_device_query(user: UserId, number: u128, kind: DeviceKind, name: &str) -> AccountQuery {
    AccountQuery::SaveDevice { user, device: device_id(number), kind, name: name.to_owned() }
}

/// Returns the row of a newly added device.
fn new_device_row(user: UserId, number: u128, kind: DeviceKind, name: &str) -> DeviceRow {
    DeviceRow {
        id: device_id(number),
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
