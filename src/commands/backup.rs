//! `aep-relay backup DIR` and `aep-relay restore DIR`: copy the databases and print the path of each copy.

use std::error::Error;
use std::io::{self, Write};
use std::path::Path;

use crate::ops::config::Config;
use crate::store::backup;

pub(super) fn run(target: &Path, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    if config.database_url.is_some() {
        let _unread =
            writeln!(io::stderr(), "aep-relay: accounts in PostgreSQL are not included; back them up with pg_dump");
    }
    if config.failover.session_database_url.is_some() {
        let _unread =
            writeln!(io::stderr(), "aep-relay: sessions in PostgreSQL are not included; back them up with pg_dump");
    }
    for copy in backup::copy_databases(&config.data_dir, target)? {
        writeln!(out, "{}", copy.display())?;
    }
    Ok(())
}

pub(super) fn restore(source: &Path, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    for database in backup::restore(source, &config.data_dir)? {
        writeln!(out, "{}", database.display())?;
    }
    Ok(())
}
