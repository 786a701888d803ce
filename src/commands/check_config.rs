//! `aep-relay check-config`: runs the startup checks and prints every setting.
//!
//! The listing shows whether a reload can change each setting, and shows secrets only as `set` or `unset`. The check
//! tests write access, but not whether the port is free or the databases are intact. Only a terminal gets the final
//! summary: the settings that were set, the number of named tokens and JWT issuers, the grants of anonymous
//! clients, the warnings and a verdict. For an unusable configuration, the only output is the error.

use std::error::Error;
use std::io::{self, IsTerminal, Write};

use crate::client::terminal_escaping::escape_unprintable;
use crate::commands::table::TextTable;
use crate::ops::config::{Config, ListedSetting, Source};
use crate::server;

/// Prints every setting, then the warnings that startup would log. A terminal gets the warnings within a summary.
/// Returns the exit status.
pub(super) fn run(config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let warnings = match server::check(config) {
        Ok(warnings) => warnings,
        Err(error) => {
            let _unread = writeln!(io::stderr(), "aep-relay: {}", escape_unprintable(&error.to_string()));
            return Ok(2);
        }
    };

    out.write_all(format_settings(config.settings().iter()).as_bytes())?;

    if io::stdout().is_terminal() {
        print_summary(config, &warnings, out)?;
    } else {
        for warning in warnings {
            writeln!(out, "warning: {warning}")?;
        }
    }
    Ok(0)
}

/// Prints the settings that do not come from a default, the warnings and a verdict.
fn print_summary(config: &Config, warnings: &[String], out: &mut dyn Write) -> io::Result<()> {
    let changed: Vec<_> = config.settings().iter().filter(|setting| setting.source != Source::Default).collect();
    if changed.is_empty() {
        writeln!(out, "\nChanged settings: none")?;
    } else {
        write!(out, "\nChanged settings:\n{}", format_settings(changed.into_iter()))?;
    }

    if let Some(auth) = &config.auth {
        writeln!(out, "Named tokens: {}. JWT issuers: {}.", auth.tokens.len(), auth.issuers.len())?;
        if let Some(grants) = &auth.anonymous {
            writeln!(out, "Readable without a token: {}", escape_unprintable(grants))?;
        }
    }

    writeln!(out)?;
    for warning in warnings {
        writeln!(out, "warning: {}", escape_unprintable(warning))?;
    }

    match warnings.len() {
        0 => writeln!(out, "OK: the configuration is usable"),
        1 => writeln!(out, "OK: the configuration is usable, but has 1 warning"),
        count => writeln!(out, "OK: the configuration is usable, but has {count} warnings"),
    }
}

fn format_settings<'a>(settings: impl Iterator<Item = &'a ListedSetting>) -> String {
    let row = |setting: &ListedSetting| {
        let change = if setting.reloadable { "reload" } else { "restart" };
        [setting.name.to_owned(), setting.value.clone(), setting.source.to_string(), change.to_owned()]
    };
    TextTable::new(["SETTING", "VALUE", "SOURCE", "CHANGED BY"]).format_page(settings.map(row))
}
