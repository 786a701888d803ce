//! `aep-relay copy-sessions`: copies `delivery.db` into a store in PostgreSQL.

use std::error::Error;
use std::io::Write;

use crate::ops::config::Config;
use crate::server::session_store_location;
use crate::store::leased::OfflineStore;
use crate::store::{OpenStore, StoreError};

pub(super) fn run(config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let location = session_store_location(config).ok_or("set AEP_SESSION_DATABASE_URL to the database to copy to")?;
    let source = OpenStore::existing(&config.data_dir).map_err(|error| match error {
        StoreError::Locked(path, _) => format!("a relay is using {}; stop it first", path.display()),
        error => error.to_string(),
    })?;
    let failed = |error: &dyn Error| format!("cannot copy to the store {:?}: {error}", location.name);
    let mut target = OfflineStore::create(&location).map_err(|error| failed(&error))?;
    for (table, rows) in target.copy_from_sqlite(&source).map_err(|error| failed(&*error))? {
        writeln!(out, "{table}: {rows}")?;
    }
    Ok(())
}
