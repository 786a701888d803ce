//! `aep-relay backup DIR`: copies the databases and prints the path of each copy.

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
    for copy in backup::copy(&config.data_dir, target)? {
        writeln!(out, "{}", copy.display())?;
    }
    Ok(())
}
