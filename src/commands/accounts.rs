//! The account commands: `aep-relay account`, `token`, `key` and `device`.
//!
//! They open the database directly, whether or not a relay is using it. A running relay polls for revocations.
//!
//! They upgrade the tables unless an older relay uses them. On PostgreSQL, they recognize a relay only if it has their
//! role and `application_name`, and that role may read `pg_stat_activity`.

use std::error::Error;
use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use super::jwt;
use super::table::TextTable;
use crate::cli::{AccountCommand, DeviceCommand, KeyCommand, NewCredential, TokenCommand};
use crate::client::terminal_escaping::escape_unprintable;
use crate::ops::config::{Config, DatabaseUrl, Source};
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::management::{
    CredentialRow, LIFETIME_SECONDS, ListRange, ManagementOperation, ManagementResult, check_name,
};
use crate::store::accounts::rows::{DeviceRow, Scopes};
use crate::store::accounts::{AccountsConfig, AccountsDatabase, AccountsLimits, SqlError};

const DEVICE_HEAD: [&str; 6] = ["ID", "TYPE", "STATUS", "LAST SEEN", "RELAY", "NAME"];
const NO_ACCOUNT: &str = "no such account; see `aep-relay account list`";
const NO_DEVICE: &str = "the account has no such device; use an id from `aep-relay device list NAME`";
/// Rows per query. Short transactions do not hold up a running relay.
const PAGE_ROWS: usize = 1000;
/// Maximum devices named for one token. Further devices are only counted.
const TOKEN_DEVICES_MAX: usize = 20;
/// A relay locks rows in the order of its requests, so PostgreSQL may abort a deletion to end a deadlock.
const DELETE_ATTEMPTS: usize = 4;

const FIRST_PAGE: ListRange = ListRange { after: String::new(), limit: PAGE_ROWS };

pub(super) fn run_account(
    command: &AccountCommand,
    config: &Config,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let operation = match command.clone() {
        AccountCommand::Add { name } => check_name(&name).map(|()| ManagementOperation::AddAccount(name))?,
        AccountCommand::List => ManagementOperation::ListAccounts(FIRST_PAGE),
        AccountCommand::Delete { name } => ManagementOperation::DeleteAccount(name),
        AccountCommand::RevokeAll { name } => ManagementOperation::RevokeAll(name),
    };
    run_operation(operation, config, out)
}

pub(super) fn run_token(command: &TokenCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let operation = match command.clone() {
        TokenCommand::Issue(credential) => build_issue_credential_operation(credential, None)?,
        TokenCommand::List { name } => {
            ManagementOperation::ListCredentials { account: name, is_token: true, range: FIRST_PAGE }
        }
        TokenCommand::Revoke { id } => ManagementOperation::Revoke { credential: credential_id(&id), is_token: true },
        TokenCommand::Jwt(command) => return jwt::run(&command, config, out),
    };
    run_operation(operation, config, out)
}

pub(super) fn run_key(command: &KeyCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let operation = match command.clone() {
        KeyCommand::Issue { scopes, credential } => build_issue_credential_operation(credential, Some(&scopes))?,
        KeyCommand::List { name } => {
            ManagementOperation::ListCredentials { account: name, is_token: false, range: FIRST_PAGE }
        }
        KeyCommand::Revoke { id } => ManagementOperation::Revoke { credential: credential_id(&id), is_token: false },
    };
    run_operation(operation, config, out)
}

pub(super) fn run_device(command: &DeviceCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    match command {
        DeviceCommand::List { name } => list_devices(name, config, out),
        DeviceCommand::Delete { name, id } => delete_device(name, id, config, out),
    }
}

/// Parses an id. An invalid one matches no credential.
fn credential_id(text: &str) -> CredentialId {
    CredentialId::parse(text.trim()).unwrap_or(CredentialId::NIL)
}

fn list_devices(account: &str, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let mut accounts = open_database(config, false)?;
    let user = accounts.account(account)?.ok_or(NO_ACCOUNT)?;
    let rows = accounts.devices(user)?.into_iter().map(device_table_cells);
    out.write_all(TextTable::new(DEVICE_HEAD).format_page(rows).as_bytes())?;
    Ok(out.flush()?)
}

/// Deletes a device. Prints the revoked tokens, and each valid credential that the device may still hold.
fn delete_device(account: &str, id: &str, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let mut accounts = open_database(config, false)?;
    let user = accounts.account(account)?.ok_or(NO_ACCOUNT)?;
    let device = DeviceId::parse(id.trim()).ok_or(NO_DEVICE)?;

    let mut delete = || accounts.delete_device_as_operator(account, device);
    let outcome = (1..DELETE_ATTEMPTS).fold(delete(), |result, _| result.or_else(|_| delete()));
    let outcome = outcome?.ok_or(NO_DEVICE)?;

    writeln!(out, "deleted device {device}")?;
    for token in outcome.revoked {
        writeln!(out, "revoked token {token}")?;
    }

    let tokens = accounts.unexpired_credentials(user, true)?;
    for (token, devices) in tokens.iter().zip(describe_devices_of_tokens(&mut accounts, &tokens)?) {
        let reason = if outcome.shared.contains(token) {
            " although the device has used it, because another device uses it"
        } else {
            "; its devices"
        };
        writeln!(out, "token {token} stays valid{reason}: {}", escape_unprintable(&devices))?;
    }
    for key in accounts.unexpired_credentials(user, false)? {
        writeln!(out, "key {key} stays valid: the relay does not record which devices use a key")?;
    }

    writeln!(out, "if the device is lost, revoke any other token or key that it holds, and end its sign-in session")?;
    Ok(out.flush()?)
}

fn build_issue_credential_operation(
    NewCredential { account, lifetime }: NewCredential,
    scopes: Option<&[String]>,
) -> Result<ManagementOperation, &'static str> {
    if lifetime.is_some_and(|lifetime| !LIFETIME_SECONDS.contains(&lifetime.as_secs())) {
        return Err("--expires-in must be between 1 second and 100 years");
    }
    let scopes = scopes.map(|words| Scopes::from_names(words).ok_or("--scopes must list read, rpc or write"));
    Ok(ManagementOperation::Issue { account, scopes: scopes.transpose()?, lifetime })
}

/// Returns the account database's settings for a command.
pub(super) fn accounts_config(config: &Config) -> AccountsConfig {
    AccountsConfig {
        data_dir: config.data_dir.clone(),
        database_url: config.database_url.as_ref().map(DatabaseUrl::secret).map(str::to_owned),
        policy: None,
        // A migration, or the deletion of a large account, may take longer than a relay would wait.
        limits: AccountsLimits { query_timeout: Duration::from_secs(30), ..AccountsLimits::default() },
    }
}

/// Opens the account database. A missing SQLite file usually means a wrong or forgotten `--data-dir`.
fn open_database(config: &Config, may_create: bool) -> Result<AccountsDatabase, Box<dyn Error>> {
    let accounts = accounts_config(config);
    let file = accounts.sqlite_path();
    let is_missing = accounts.database_url.is_none() && matches!(file.try_exists(), Ok(false));
    let advice = "to manage a relay's accounts, pass its --data-dir or set its AEP_DATABASE_URL";
    if is_missing && !may_create {
        return Err(format!("{} does not exist; {advice}", file.display()).into());
    }
    accounts.check_no_relay_uses_older_schema()?;
    let database = accounts.open_for_admin()?;
    let is_default =
        config.settings().iter().any(|setting| setting.name == "data-dir" && setting.source == Source::Default);
    if is_missing && is_default {
        let _unread = writeln!(io::stderr(), "aep-relay: created a new database, {}; {advice}", file.display());
    }
    Ok(database)
}

/// Runs an operation and prints its result. A list is fetched page by page.
fn run_operation(
    mut operation: ManagementOperation,
    config: &Config,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let accounts = &mut open_database(config, matches!(operation, ManagementOperation::AddAccount(_)))?;
    let mut account_table = TextTable::new(["ID", "NAME"]);
    let mut key_table = TextTable::new(["ID", "SCOPES", "ISSUED", "EXPIRES"]);
    let mut token_table = TextTable::new(["ID", "SCOPES", "ISSUED", "EXPIRES", "DEVICES"]);
    let lists_tokens = matches!(operation, ManagementOperation::ListCredentials { is_token: true, .. });

    loop {
        let (last, text) = match accounts.apply_in_transaction(&operation)? {
            ManagementResult::NoSuchAccount => return Err(NO_ACCOUNT.into()),
            ManagementResult::NameTaken => return Err("an account with this name already exists".into()),
            ManagementResult::NoSuchCredential => {
                let noun = if matches!(operation, ManagementOperation::Revoke { is_token: true, .. }) {
                    "token"
                } else {
                    "key"
                };
                return Err(format!("no such {noun}; use an id from `aep-relay {noun} list NAME`").into());
            }
            ManagementResult::Issued(CredentialRow { id, .. }, secret) => {
                // A closed pipe is an error here, because the secret is lost.
                let printed = writeln!(out, "{id}\n{secret}").and_then(|()| out.flush());
                return Ok(printed.map_err(|error| {
                    format!("{id} was issued, but printing its secret failed: {error}; revoke it")
                })?);
            }
            ManagementResult::Revoked(count) => (None, format!("revoked {count}\n")),
            ManagementResult::Accounts(rows) => (
                rows.get(PAGE_ROWS - 1).map(|(_, name)| name.clone()),
                account_table.format_page(rows.into_iter().map(|(id, name)| [id.to_string(), name])),
            ),
            ManagementResult::Credentials(rows) => (
                rows.get(PAGE_ROWS - 1).map(|row| row.id.to_string()),
                if lists_tokens {
                    let tokens: Vec<_> = rows.iter().map(|row| row.id).collect();
                    let devices = describe_devices_of_tokens(accounts, &tokens)?;
                    token_table
                        .format_page(rows.iter().zip(devices).map(|(row, devices)| token_table_cells(row, devices)))
                } else {
                    key_table.format_page(rows.iter().map(credential_table_cells))
                },
            ),
            ManagementResult::Done | ManagementResult::Account(..) | ManagementResult::PushTokens(_) => return Ok(()),
        };
        out.write_all(text.as_bytes())?;

        match (&mut operation, last) {
            (
                ManagementOperation::ListAccounts(range) | ManagementOperation::ListCredentials { range, .. },
                Some(last),
            ) => range.after = last,
            _ => return Ok(out.flush()?),
        }
    }
}

fn credential_table_cells(row: &CredentialRow) -> [String; 4] {
    let time = |at_ms: Option<i64>, absent: &str| {
        at_ms.map_or_else(|| absent.to_owned(), |at| format_timestamp(at.cast_unsigned()))
    };
    [
        row.id.to_string(),
        row.scopes.names().join(","),
        time(row.issued_at_ms, "unknown"),
        time(row.expires_at_ms, "never"),
    ]
}

fn token_table_cells(row: &CredentialRow, devices: String) -> [String; 5] {
    let [id, scopes, issued, expires] = credential_table_cells(row);
    [id, scopes, issued, expires, devices]
}

fn describe_devices_of_tokens(
    accounts: &mut AccountsDatabase,
    tokens: &[CredentialId],
) -> Result<Vec<String>, SqlError> {
    let mut descriptions = Vec::new();
    for page in tokens.chunks(PAGE_ROWS) {
        descriptions.extend(accounts.devices_of_tokens(page)?.iter().map(|devices| describe_devices(devices)));
    }
    Ok(descriptions)
}

fn describe_devices(devices: &[DeviceRow]) -> String {
    let describe = |device: &DeviceRow| format!("{} ({})", device.id, device.name);
    let named = devices.iter().take(TOKEN_DEVICES_MAX).map(describe).collect::<Vec<_>>().join(", ");
    match devices.len() {
        0 => "none".to_owned(),
        1..=TOKEN_DEVICES_MAX => named,
        count => format!("{named} and {} more", count - TOKEN_DEVICES_MAX),
    }
}

fn format_timestamp(at_ms: u64) -> String {
    // RFC 3339 ends with the year 9999.
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at_ms.min(253_402_300_799_999))).to_string()
}

fn device_table_cells(device: DeviceRow) -> [String; DEVICE_HEAD.len()] {
    [
        device.id.to_string(),
        device.kind.as_str().to_owned(),
        device.presence.as_str().to_owned(),
        device.last_seen_at_ms.map_or_else(|| "never".to_owned(), format_timestamp),
        if device.relay_enabled { "on" } else { "off" }.to_owned(),
        device.name,
    ]
}
