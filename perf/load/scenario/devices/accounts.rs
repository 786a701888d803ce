//! Creates test accounts with the relay's CLI, adds their devices over HTTP, and verifies the device lists after the
//! run.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::super::for_each_in_parallel;
use crate::load::arguments::{CommonArgs, DeviceArgs, ServerKind};
use crate::load::failure::Failure;
use crate::load::target_server::Target;

/// The interval for polling a device list.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const DATABASE_ADVICE: &str = "this scenario creates accounts in the relay's database, so start the relay with \
                               --devices, and pass its --data-dir or set its AEP_DATABASE_URL";

#[derive(Debug)]
pub(super) struct Account {
    /// The server, with the account's token.
    pub(super) target: Target,
    /// Ids of its devices, desktops first.
    pub(super) devices: Vec<String>,
}

/// Creates the accounts and their devices. For `aep-forward`, only generates the ids.
pub(super) fn create_accounts(common: &CommonArgs, arguments: &DeviceArgs, run: u32) -> Result<Vec<Account>, Failure> {
    let is_relay = common.kind == ServerKind::Aep;
    if is_relay {
        check_database_exists(arguments)?;
    }

    let each = u64::from(arguments.desktops + arguments.phones);
    let account = |number: u32| {
        common.fail_if_interrupted()?;
        let first = u64::from(number) * each;
        let mut target = Target::new(common.target(), common, first as usize)?;
        if is_relay {
            let name = account_name(run, number);
            run_relay_cli(arguments, &["account", "add", &name])?;
            target = target.with_token(run_relay_cli(arguments, &["token", "issue", &name])?);
        }
        let devices = (first..first + each).map(|device| format!("{run:08x}-0000-4000-8000-{device:012x}")).collect();
        Ok(Account { target, devices })
    };
    let accounts: Vec<Account> = (0..arguments.accounts).map(account).collect::<Result<_, Failure>>()?;

    if is_relay {
        add_devices(common, &accounts, arguments, run)?;
    }
    Ok(accounts)
}

fn account_name(run: u32, number: u32) -> String {
    format!("load-{run:08x}-{number}")
}

/// Fails if there is no account database, in which case `account add` would create one that no relay uses.
fn check_database_exists(arguments: &DeviceArgs) -> Result<(), Failure> {
    match run_relay_cli(arguments, &["account", "list"]) {
        Err(Failure::Usage(why)) => Err(Failure::Usage(format!("cannot open the relay's account database: {why}"))),
        listed => listed.map(drop),
    }
}

/// Adds the devices. If the relay does not know the accounts, deletes them, because they are in the wrong database.
fn add_devices(common: &CommonArgs, accounts: &[Account], arguments: &DeviceArgs, run: u32) -> Result<(), Failure> {
    let added = for_each_in_parallel(common, accounts, |account| {
        account.devices.iter().zip(0..).try_for_each(|(id, index)| {
            common.fail_if_interrupted()?;
            let kind = if index < arguments.desktops { "desktop" } else { "mobile" };
            account.target.add_device(id, kind)
        })
    });
    if !matches!(added, Err(Failure::Unauthorized { .. })) {
        return added;
    }

    for number in 0..arguments.accounts {
        run_relay_cli(arguments, &["account", "delete", &account_name(run, number)])?;
    }
    Err(Failure::Usage(format!("the relay does not know the new accounts (401); {DATABASE_ADVICE}")))
}

/// Runs an `aep-relay` command and returns its last line of output.
fn run_relay_cli(arguments: &DeviceArgs, words: &[&str]) -> Result<String, Failure> {
    let beside = || std::env::current_exe().unwrap_or_default().with_file_name("aep-relay");
    let relay: PathBuf = arguments.relay.clone().unwrap_or_else(beside);
    let mut command = Command::new(&relay);
    if let Some(directory) = &arguments.data_dir {
        command.env("AEP_DATA_DIR", directory);
    }
    let output =
        command.args(words).output().map_err(|error| Failure::Local("running aep-relay (see --relay)", error))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(Failure::Usage(format!("{} {}: {text}", relay.display(), words.join(" "))));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    Ok(printed.lines().last().unwrap_or_default().to_owned())
}

/// Waits up to `stall_timeout` for each account to list exactly its devices, all connected. Returns the number of
/// accounts that do not.
pub(super) fn count_wrong_device_lists(accounts: &[Account], stall_timeout: Duration) -> Result<u64, Failure> {
    let until = Instant::now() + stall_timeout;
    let mut wrong = 0;
    for account in accounts {
        while !lists_all_devices_as_connected(account)? {
            if Instant::now() >= until {
                wrong += 1;
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(wrong)
}

fn lists_all_devices_as_connected(account: &Account) -> Result<bool, Failure> {
    let listed: Value = serde_json::from_str(&account.target.fetch_device_list()?).unwrap_or_default();
    let listed = listed["devices"].as_array().map(Vec::as_slice).unwrap_or_default();
    let connected = listed.iter().filter(|device| device["status"] == "connected");
    let connected: BTreeSet<&str> = connected.filter_map(|device| device["id"].as_str()).collect();
    Ok(listed.len() == account.devices.len() && connected == account.devices.iter().map(String::as_str).collect())
}
