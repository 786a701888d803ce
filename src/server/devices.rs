//! Assembles the device relay. Its account database is opened before the port is.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use super::{AllMail, ServerError};
use crate::auth::Authority;
use crate::base::listen_address::ListenAddress;
use crate::devices::secrets::Secrets;
use crate::devices::shared::DevicesShared;
use crate::devices::{Devices, api};
use crate::engine::Poster;
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::ops::metrics::{CoreMetrics, Metrics};
use crate::protocol::leased_protocol::LeaseTermMail;
use crate::store::StoreError;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::query::AccountsMessage;
use crate::store::accounts::{AccountsConfig, OpenAccounts};
use crate::store::push::{self, PushJoinHandle, PushLimits};

/// Names the metrics of the accounts thread.
pub(super) const ACCOUNTS: &str = "accounts";
/// Names the metrics of the push thread.
pub(super) const PUSH: &str = "push";
/// How long shutdown waits for the account database to close. Exiting earlier loses no committed data.
const CLOSE_TIME: Duration = Duration::from_secs(2);

/// The device relay before its accounts thread has started.
pub(super) struct PreparedDeviceRelay {
    accounts: OpenAccounts,
    shared: DevicesShared,
    push: Option<PushJoinHandle>,
}

impl PreparedDeviceRelay {
    /// Opens the account database and starts the push thread, if the device relay is enabled.
    pub(super) fn open(config: &Config, metrics: &Metrics) -> Result<Option<Self>, Box<dyn Error>> {
        let limits = &config.limits.devices;
        if !limits.on {
            return Ok(None);
        }
        let accounts = accounts_config(config);
        accounts.check_version_policy_file().map_err(ServerError::invalid_setting)?;
        let open = if config.failover.includes_devices { OpenAccounts::open_for_standby } else { OpenAccounts::open };
        let accounts = open(&accounts)?;
        metrics.write_statuses().register("accounts", accounts.handle().write_status());

        let topic = config.push_topic.clone();
        let handle = Some(accounts.handle());
        let start = |url| push::start(url, topic, handle, PushLimits::default(), metrics.thread(PUSH));
        let (handle, push) = config.push_url.as_deref().map(start).transpose()?.unzip();
        let shared = DevicesShared::new(limits.clone(), config.cores, metrics.clone(), handle, Secrets::default());
        Ok(Some(Self { accounts, shared, push }))
    }

    pub(super) fn accounts(&self) -> AccountsHandle {
        self.accounts.handle()
    }

    /// Starts the accounts thread, which sends its results to the cores. `authority` decides which JWTs get pushes.
    pub(super) fn start(
        self,
        address: &ListenAddress,
        poster: Poster<AllMail>,
        metrics: Arc<CoreMetrics>,
        authority: Arc<Authority>,
    ) -> Result<(DeviceBuilder, DeviceThreads), StoreError> {
        let Self { mut accounts, shared, push } = self;
        accounts.set_jwt_check(Box::new(move |account, jwt_id| authority.policy().allows_account(account, jwt_id)));
        // The closure must not hold `shared`, because the push thread ends only when its last handle is dropped.
        let owners = shared.owners;
        let send = move |message| {
            let core = match &message {
                AccountsMessage::QueryResult(core, ..) | AccountsMessage::DeviceDeleted(core, _) => *core,
                AccountsMessage::Revoked(user, _) => owners.owner_of(user.0.as_bytes()),
            };
            poster.send_fanout(core, OneOf::Third(LeaseTermMail { term: None, mail: api::to_device_mail(message) }));
        };
        let handle = accounts.handle();
        accounts.start(&address.to_string(), metrics, send)?;
        Ok((DeviceBuilder { first: shared, accounts: handle.clone() }, DeviceThreads { push, accounts: handle }))
    }
}

/// Builds the device relay of every core: once, or for each term of the lease.
pub(super) struct DeviceBuilder {
    /// Has the settings, the push handle and the owner cores, which the accounts thread also uses.
    first: DevicesShared,
    accounts: AccountsHandle,
}

impl DeviceBuilder {
    /// Returns device relays with a new instance id and new secrets, as after a restart.
    pub(super) fn build(&self) -> impl Iterator<Item = Devices> {
        let DevicesShared { limits, metrics, owners, push, .. } = &self.first;
        let mut shared =
            DevicesShared::new(limits.clone(), owners.cores(), metrics.clone(), push.clone(), Secrets::default());
        shared.owners = *owners;
        let shared = Arc::new(shared);
        owners.all_cores().map(move |core| Devices::new(core, Arc::clone(&shared), self.accounts.clone()))
    }
}

/// The threads that outlive the cores at shutdown.
pub(super) struct DeviceThreads {
    push: Option<PushJoinHandle>,
    accounts: AccountsHandle,
}

impl DeviceThreads {
    /// Waits briefly for the last pushes, and then closes the account database.
    pub(super) fn wait_for_shutdown(self) {
        if let Some(push) = self.push {
            push.wait();
        }
        self.accounts.close(CLOSE_TIME);
    }
}

/// Checks the policy file and the database URL as startup does, without changing anything. Returns warnings.
pub(super) fn check_device_config(config: &Config) -> Result<Vec<String>, StoreError> {
    if !config.limits.devices.on {
        return Ok(Vec::new());
    }
    let accounts = accounts_config(config);
    accounts.check_version_policy_file()?;
    accounts.check_database()
}

pub(super) fn accounts_config(config: &Config) -> AccountsConfig {
    AccountsConfig {
        data_dir: config.data_dir.clone(),
        database_url: config.database_url.as_ref().map(|url| url.with_login_file()),
        policy: config.device_policy.clone(),
        limits: (&config.limits.devices).into(),
    }
}
