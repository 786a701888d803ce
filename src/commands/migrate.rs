//! `aep-relay migrate`: creates or upgrades the tables of every configured database.

use std::error::Error;
use std::io::Write;

use super::accounts::accounts_config;
use crate::ops::config::Config;
use crate::server::{account_store_location, lease_store_location, session_store_location};
use crate::store::backup::DELIVERY_FILE;
use crate::store::leased::{OfflineStore, StoreLocation};
use crate::store::{OpenStore, StoreError};

pub(super) fn run(config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let accounts = accounts_config(config);
    let mut is_configured = false;
    let mut report = |tables: &str, place: &dyn std::fmt::Display| {
        is_configured = true;
        writeln!(out, "the {tables} tables in {place} are up to date")
    };

    if accounts.database_url.is_some() {
        accounts.open_for_admin()?;
        report("account", &"AEP_DATABASE_URL")?;
    } else if accounts.sqlite_path().try_exists()? {
        accounts.check_no_relay_uses_older_schema()?;
        accounts.open_for_admin()?;
        report("account", &accounts.sqlite_path().display())?;
    }

    for location in databases_needing_delivery_tables(config) {
        let variable = location.variable;
        OfflineStore::migrate(&location).map_err(|error| format!("cannot use the database at {variable}: {error}"))?;
        report("session and lease", &variable)?;
    }

    let file = config.data_dir.join(DELIVERY_FILE);
    if session_store_location(config).is_none() && file.try_exists()? {
        match OpenStore::existing(&config.data_dir) {
            Ok(_) => report("session", &file.display())?,
            Err(StoreError::Locked(..)) => {
                is_configured = true;
                writeln!(out, "{} is in use and was skipped; the relay upgrades it when it starts", file.display())?;
            }
            Err(error) => return Err(error.into()),
        }
    }

    if !is_configured {
        return Err("found no database; set AEP_DATABASE_URL, AEP_SESSION_DATABASE_URL or --data-dir".into());
    }
    Ok(())
}

/// Returns the PostgreSQL databases that need the `delivery_` tables. Without a session database, that is the account
/// database, so that device failover can keep its lease there.
fn databases_needing_delivery_tables(config: &Config) -> Vec<StoreLocation> {
    let mut locations: Vec<_> =
        session_store_location(config).into_iter().chain(lease_store_location(config)).collect();
    locations.dedup_by_key(|location| location.variable);
    if locations.is_empty() {
        locations.extend(account_store_location(config));
    }
    locations
}
