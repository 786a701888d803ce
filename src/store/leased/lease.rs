//! The lease of a store: one row that names its holder and an expiry time on the database's clock.
//!
//! Each operation is one statement that is safe to repeat and leaves no state in the database session.

use std::path::PathBuf;
use std::time::Duration;

use tracing::warn;
use uuid::Uuid;

use super::connection::{DURABLY, StoreConnection, StoreLocation, cells};
use super::sqlite_import::has_been_used;
use crate::base::time::whole_ms;
use crate::store::DeliveryFile;
use crate::store::error::{SqlError, SqlResult};
use crate::store::row_reader::RowReader;

/// The timeout for logging in and creating the tables.
const SETUP_TIME: Duration = Duration::from_secs(5);
/// The least timeout of a standby's check. It covers a new login, which can take longer than a short lease allows a
/// renewal.
const CHECK_TIME_MIN: Duration = Duration::from_secs(3);
/// Follows the holder's address until the holder has loaded the store and serves it.
const LOADING: &str = " (loading)";

/// The lease as the database last reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeaseSnapshot {
    /// How often the lease has been taken.
    pub(crate) term: u64,
    /// The holder's address, unless the lease has expired.
    pub(crate) address: Option<String>,
    pub(crate) remaining: Duration,
    /// Whether the holder does not serve the store yet.
    pub(crate) is_loading: bool,
}

/// The right to write a store, which the database checks in every commit.
#[derive(Clone)]
pub(crate) struct LeaseGrant {
    pub(super) location: StoreLocation,
    pub(super) lease_time: Duration,
    /// A random number for this term. Unlike the term's number, it cannot recur after the database has lost commits.
    pub(super) holder: u64,
    term: u64,
    address: String,
}

impl LeaseGrant {
    /// Returns how often the lease has been taken, including this time.
    pub(crate) const fn term_number(&self) -> u64 {
        self.term
    }
}

/// One process's access to a store's lease.
pub(crate) struct StoreLease {
    connection: StoreConnection,
    location: StoreLocation,
    time: Duration,
    routes_devices: bool,
    has_sessions: bool,
    /// The directory whose `delivery.db` the store replaces.
    data_directory: Option<PathBuf>,
    /// Identifies this process, which need not wait for its own earlier lease to expire.
    instance: u64,
    is_prepared: bool,
}

impl StoreLease {
    /// Validates the URL without connecting. A lease lasts for `time` after each renewal.
    pub(crate) fn new(location: StoreLocation, time: Duration, routes_devices: bool) -> SqlResult<Self> {
        // After one renewal has timed out, there must be time for another on a new connection.
        let timeout = (time / 3).clamp(Duration::from_millis(500), SETUP_TIME);
        let connection = StoreConnection::new(&location, timeout)?;
        Ok(Self {
            connection,
            location,
            time,
            routes_devices,
            has_sessions: true,
            data_directory: None,
            instance: random_u64(),
            is_prepared: false,
        })
    }

    /// Sets whether the store holds sessions. If not, the relay uses only the lease's tables.
    pub(crate) fn with_sessions_enabled(self, has_sessions: bool) -> Self {
        Self { has_sessions, ..self }
    }

    /// Makes the checks refuse a never-used store while the `delivery.db` in `directory` has pending tasks.
    pub(crate) fn in_place_of_file_in(self, directory: PathBuf) -> Self {
        Self { data_directory: Some(directory), ..self }
    }

    /// Logs in and checks the schema version, privileges and settings, and that no tasks stay behind in `delivery.db`.
    /// Changes nothing. Returns warnings.
    pub(crate) fn check_database(&mut self) -> SqlResult<Vec<String>> {
        let Self { connection, location, has_sessions, data_directory, .. } = self;
        let warnings = connection
            .with_timeout(SETUP_TIME, |connection| connection.check_privileges_and_settings(location, *has_sessions))?;
        if *has_sessions
            && let Some(file) = data_directory.as_deref().and_then(DeliveryFile::find)
            && !connection.with_timeout(SETUP_TIME, has_been_used)?
        {
            let refusal =
                |why| SqlError::Failed(format!("the store {:?} has never been used, and {why}", location.name));
            file.check_no_pending_tasks().map_err(refusal)?;
        }
        Ok(warnings.iter().map(|warning| format!("in the database at {}, {warning}", location.variable)).collect())
    }

    /// Checks the database and creates the tables and the store, unless that has been done.
    pub(crate) fn check_and_create_tables(&mut self) -> SqlResult<()> {
        if !self.is_prepared {
            let warnings = self.check_database()?;
            self.connection.with_timeout(SETUP_TIME, StoreConnection::create_tables_and_store_if_missing)?;
            warnings.iter().for_each(|warning| warn!("{warning}"));
            self.is_prepared = true;
        }
        Ok(())
    }

    /// Returns whether [`Self::check_and_create_tables`] has succeeded.
    pub(crate) const fn is_prepared(&self) -> bool {
        self.is_prepared
    }

    /// Reads the lease. Also returns whether this process may take it.
    pub(crate) fn read_state(&mut self) -> SqlResult<(LeaseSnapshot, bool)> {
        self.check_and_create_tables()?;
        let (state, instance) =
            self.connection.with_timeout((self.time / 3).clamp(CHECK_TIME_MIN, SETUP_TIME), read_lease)?;
        let is_available = state.address.is_none() || instance == Some(self.instance);
        Ok((state, is_available))
    }

    /// Takes the lease unless another process holds it.
    pub(crate) fn acquire(&mut self, address: &str) -> SqlResult<Option<LeaseGrant>> {
        self.check_and_create_tables()?;
        if self.routes_devices {
            self.check_no_other_device_store()?;
        }
        let holder = random_u64();
        let take = format!(
            "UPDATE delivery_store
                    SET term = term + 1, instance = $2, holder = $3, address = $4, routes_devices = ($5 = 1),
                        expires_at = clock_timestamp() + $6 * interval '1 millisecond'
                    WHERE id = $1 AND (expires_at <= clock_timestamp() OR instance = $2)
                    RETURNING term AS value, ({DURABLY})"
        );
        let loading = format!("{address}{LOADING}");
        let values = cells![self.instance, holder, &*loading, self.routes_devices, whole_ms(self.time)];
        let term = self.connection.query_value(&take, values)?;
        let location = self.location.clone();
        let address = address.to_owned();
        Ok(term.map(|term| LeaseGrant { location, lease_time: self.time, holder, term, address }))
    }

    /// Shows other relays that the holder has loaded the store and serves it.
    pub(crate) fn announce_store_loaded(&mut self, grant: &LeaseGrant) -> SqlResult<()> {
        let announce = "UPDATE delivery_store SET address = $3 WHERE id = $1 AND holder = $2";
        self.connection.run_statement(announce, cells![grant.holder, &*grant.address]).map(drop)
    }

    /// Fails while the relay of another store routes devices. A unique index settles a race between two stores.
    fn check_no_other_device_store(&mut self) -> SqlResult<()> {
        let other = "WITH expired AS (
                         UPDATE delivery_store SET routes_devices = false, holder = NULL
                         WHERE id <> $1 AND routes_devices AND expires_at <= statement_timestamp()
                     )
                     SELECT convert_to(name, 'UTF8') AS name FROM delivery_store
                     WHERE id <> $1 AND routes_devices AND expires_at > statement_timestamp()";
        let Some(row) = self.connection.run_statement(other, Vec::new())?.pop() else { return Ok(()) };
        Err(SqlError::Failed(format!(
            "the store {:?} already routes the devices; set AEP_DEVICE_FAILOVER for one store only",
            row.text("name")?
        )))
    }

    /// Extends the lease, and with `is_loaded` repeats the announcement. Returns false if another process has taken it.
    pub(crate) fn renew(&mut self, grant: &LeaseGrant, is_loaded: bool) -> SqlResult<bool> {
        let renew = format!(
            "UPDATE delivery_store SET expires_at = clock_timestamp() + $3 * interval '1 millisecond',
                         address = coalesce($4, address)
                     WHERE id = $1 AND holder = $2 RETURNING term AS value, ({DURABLY})"
        );
        let address = is_loaded.then_some(&*grant.address);
        Ok(self.connection.query_value(&renew, cells![grant.holder, whole_ms(self.time), address])?.is_some())
    }

    /// Lets another process take the lease at once.
    pub(crate) fn release(&mut self, grant: &LeaseGrant) -> SqlResult<()> {
        let release = "UPDATE delivery_store SET holder = NULL, expires_at = DEFAULT WHERE id = $1 AND holder = $2";
        self.connection.run_statement(release, cells![grant.holder]).map(drop)
    }
}

/// Returns the lease, and the id of the process that took it last.
pub(super) fn read_lease(connection: &mut StoreConnection) -> SqlResult<(LeaseSnapshot, Option<u64>)> {
    let query = "SELECT term, instance, address,
                        greatest(0, ceil(1000 * extract(epoch FROM expires_at - clock_timestamp())))::bigint AS ms
                 FROM delivery_store WHERE id = $1";
    let deleted = || SqlError::Failed("the store was deleted from delivery_store; restart the relay".to_owned());
    let row = connection.run_statement(query, Vec::new())?.pop().ok_or_else(deleted)?;
    let remaining = Duration::from_millis(row.number("ms")?);
    let stored_address = row.optional_text("address")?;
    let address = if remaining.is_zero() { None } else { stored_address };
    let loading = address.as_deref().and_then(|address| address.strip_suffix(LOADING)).map(str::to_owned);
    let is_loading = loading.is_some();
    let address = loading.or(address);
    Ok((LeaseSnapshot { term: row.number("term")?, address, remaining, is_loading }, row.optional_number("instance")?))
}

fn random_u64() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    high ^ low
}
