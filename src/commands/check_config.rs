//! `aep-relay check-config`: runs the startup checks and prints every setting.

use std::error::Error;
use std::io::{self, Write};

use crate::client::terminal_escaping::escape_unprintable;
use crate::commands::table::TextTable;
use crate::ops::config::{Config, ListedSetting};
use crate::server;

/// Prints every setting, then the warnings that startup would log. Returns the exit status.
pub(super) fn run(config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let warnings = match server::check(config) {
        Ok(warnings) => warnings,
        Err(error) => {
            let _unread = writeln!(io::stderr(), "aep-relay: {}", escape_unprintable(&error.to_string()));
            return Ok(2);
        }
    };
    let row = |setting: &ListedSetting| {
        let change = if setting.reloadable { "reload" } else { "restart" };
        [setting.name.to_owned(), setting.value.clone(), setting.source.to_string(), change.to_owned()]
    };
    let table =
        TextTable::new(["SETTING", "VALUE", "SOURCE", "CHANGED BY"]).format_page(config.settings().iter().map(row));
    out.write_all(table.as_bytes())?;
    for warning in warnings {
        writeln!(out, "warning: {warning}")?;
    }
    Ok(0)
}
