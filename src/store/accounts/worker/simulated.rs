//! The account store for simulations.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, unbounded};

use super::AccountsWorker;
use crate::store::accounts::database::AccountsDatabase;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountQueryError, AccountsMessage};
use crate::store::accounts::rows::{DeviceKind, DeviceRow, Scopes};
use crate::store::accounts::sql::{SqlEngine, SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::accounts::sqlite::SqliteEngine;
use crate::store::accounts::version_policy::VersionPolicy;
use crate::store::accounts::{AccountsLimits, OpenAccounts};

type MessageSink = Box<dyn FnMut(AccountsMessage)>;

/// Runs the real operations on in-memory SQLite, without a thread. The test decides when queries run and fail.
pub(crate) struct SimulatedAccounts {
    worker: AccountsWorker<MessageSink>,
    handle: AccountsHandle,
    messages: Receiver<AccountsMessage>,
    error: Arc<Mutex<Option<AccountQueryError>>>,
}

impl SimulatedAccounts {
    pub(crate) fn new() -> Self {
        let error = Arc::default();
        let sql = FailingEngine { sql: SqliteEngine::open(Path::new(":memory:")).unwrap(), error: Arc::clone(&error) };
        // Real time must not cause timeouts in a simulation.
        let limits = AccountsLimits { query_timeout: Duration::MAX, ..AccountsLimits::default() };
        let database = AccountsDatabase::new(Box::new(sql), VersionPolicy::default(), limits);
        let accounts = OpenAccounts::initialize(database, None, limits).unwrap();
        let handle = accounts.handle();
        let (sink, messages) = unbounded();
        let on_message = Box::new(move |one| sink.send(one).unwrap()) as MessageSink;
        Self { worker: AccountsWorker::new(accounts, Arc::default(), on_message), handle, messages, error }
    }

    pub(crate) fn accounts_handle(&self) -> AccountsHandle {
        self.handle.clone()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.worker.queue.is_empty()
    }

    /// Runs up to `queries` queued queries. Returns the resulting messages.
    pub(crate) fn step(&mut self, queries: usize) -> Vec<AccountsMessage> {
        for queued in self.worker.queue.clone().try_iter().take(queries) {
            self.worker.enqueue(queued);
        }
        self.worker.run_lookups();
        while !self.worker.changes.is_empty() {
            self.worker.run_next_write_batch();
        }
        self.messages.try_iter().collect()
    }

    /// Polls for revocations. Returns the resulting messages.
    pub(crate) fn poll_revocations(&mut self) -> Vec<AccountsMessage> {
        self.worker.poll_revocations_and_start_recheck();
        self.messages.try_iter().collect()
    }

    /// Makes all statements fail with `error`, or succeed again.
    pub(crate) fn inject_error(&self, error: Option<AccountQueryError>) {
        *self.error.lock().unwrap() = error;
    }

    pub(crate) fn add_user(&mut self, name: &str) -> UserId {
        self.worker.database.add_account(name).unwrap().unwrap()
    }

    /// Issues an API key, or a user token if `scopes` is `None`. Returns its id and secret.
    pub(crate) fn issue_credential(&mut self, user: UserId, scopes: Option<Scopes>) -> (CredentialId, String) {
        self.worker.database.issue(user, scopes).unwrap()
    }

    /// Revokes a token or key as the CLI does. The next poll reports it.
    pub(crate) fn revoke_credential(&mut self, credential: CredentialId, is_token: bool) {
        // Deleting a device may have revoked it already.
        self.worker.database.revoke_token_or_key(credential, is_token).unwrap();
    }

    pub(crate) fn add_device(&mut self, user: UserId, device: DeviceId, kind: DeviceKind) {
        let save = AccountQuery::SaveDevice { user, device, kind, name: "a device".to_owned() };
        self.worker.database.run_query(&save).unwrap();
    }

    /// Returns a stored device, even a deleted one.
    pub(crate) fn device(&mut self, device: DeviceId) -> Option<DeviceRow> {
        self.worker.database.find_device(device).unwrap()
    }
}

/// A SQLite engine whose statements can be made to fail.
struct FailingEngine {
    sql: SqliteEngine,
    error: Arc<Mutex<Option<AccountQueryError>>>,
}

impl FailingEngine {
    fn engine_or_injected_error(&mut self) -> SqlResult<&mut SqliteEngine> {
        match *self.error.lock().unwrap() {
            None => Ok(&mut self.sql),
            Some(AccountQueryError::Unreachable) => Err(SqlError::Unreachable("injected failure".to_owned())),
            Some(AccountQueryError::Query) => Err(SqlError::Failed("injected failure".to_owned())),
        }
    }
}

impl SqlEngine for FailingEngine {
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>> {
        self.engine_or_injected_error()?.run(statement, values)
    }

    fn execute_batch(&mut self, statements: &str) -> SqlResult<()> {
        self.engine_or_injected_error()?.execute_batch(statements)
    }

    fn begin(&mut self) -> SqlResult<()> {
        self.engine_or_injected_error()?.begin()
    }

    fn commit(&mut self) -> SqlResult<()> {
        self.engine_or_injected_error()?.commit()
    }

    fn roll_back(&mut self) {
        self.sql.roll_back();
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::service::CoreId;
    use crate::store::accounts::SimulatedAccounts;
    use crate::store::accounts::handle::SlotPool;
    use crate::store::accounts::ids::DeviceId;
    use crate::store::accounts::query::{AccountQuery, AccountQueryError, AccountQueryResult, AccountsMessage};
    use crate::store::accounts::rows::DeviceKind;
    use crate::store::accounts::secret::SecretHash;

    #[test]
    fn a_device_list_query_ends_the_current_batch() {
        let mut accounts = SimulatedAccounts::new();
        let user = accounts.add_user("ada");
        let handle = accounts.accounts_handle();
        assert!((0..3).all(|token| handle.submit_query(
            CoreId(0),
            token,
            AccountQuery::Devices(user),
            SlotPool::General
        )));
        accounts.worker.queue.clone().try_iter().for_each(|queued| accounts.worker.enqueue(queued));
        for _ in 0..3 {
            accounts.worker.run_next_write_batch();
            assert_eq!(accounts.messages.try_iter().count(), 1);
        }
    }

    #[test]
    fn simulated_queries_run_when_stepped_and_fail_with_injected_errors() {
        let mut accounts = SimulatedAccounts::new();
        let user = accounts.add_user("ada");
        let (credential, secret) = accounts.issue_credential(user, None);
        let caller = || AccountQuery::Authenticate(SecretHash::from_secret(secret.as_bytes()));
        let handle = accounts.accounts_handle();
        assert!(
            handle.submit_query(CoreId(1), 1, caller(), SlotPool::General)
                && handle.submit_query(CoreId(0), 2, caller(), SlotPool::General)
        );
        let [AccountsMessage::QueryResult(CoreId(1), 1, AccountQueryResult::Caller(Some(found)))] =
            accounts.step(1)[..]
        else {
            panic!("expected exactly one response");
        };
        assert_eq!((found.user, found.credential, found.is_signed_in), (user, credential, true));
        accounts.inject_error(Some(AccountQueryError::Query));
        let failed = AccountsMessage::QueryResult(CoreId(0), 2, AccountQueryResult::Failed(AccountQueryError::Query));
        assert_eq!(accounts.step(9), [failed]);
        accounts.inject_error(None);
        accounts.revoke_credential(credential, true);
        assert!(accounts.is_idle() && accounts.step(9).is_empty());
        assert_eq!(accounts.poll_revocations(), [AccountsMessage::Revoked(user, credential)]);
        let device = DeviceId(user.0);
        accounts.add_device(user, device, DeviceKind::Phone);
        assert_eq!(accounts.device(device).unwrap().kind, DeviceKind::Phone);
    }
}
