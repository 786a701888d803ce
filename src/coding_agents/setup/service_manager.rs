//! Installs, starts and stops the user's services through `systemctl` or `launchctl`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::SetupResult;
use super::plan::SetupPlan;
use super::services::{MARK, NOTIFIER, RELAY, UserService};
use crate::client::user_files::{absolute_path_string, create_directory, directory_from_env_or_home, read_text};
use crate::ops::platform::is_linux;

/// launchd kills a service that has not ended 20 seconds after SIGTERM.
const LAUNCHD_STOP_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) enum UserServiceManager {
    Systemd,
    Launchd {
        /// The domain of the user's login session, such as `gui/501`.
        domain: String,
    },
}

impl UserServiceManager {
    /// Returns the manager if it runs for this user. Fails if it cannot be reached although `setup` has installed
    /// services, because they would keep running with their old settings.
    pub(super) fn detect() -> SetupResult<Option<Self>> {
        let (manager, response) = if is_linux() {
            (Self::Systemd, systemctl(&["show", "--property=Version"]))
        } else {
            let domain = format!("gui/{}", run_for_output("id", &["-u"]).unwrap_or_default());
            let response = launchctl(&["print", &domain]);
            (Self::Launchd { domain }, response)
        };
        let Err(why) = response else { return Ok(Some(manager)) };
        let Some(name) = manager.other_installed_services(&[]).next() else { return Ok(None) };
        Err(format!(
            "this shell cannot reach your service manager: {why}. Run the command in a login session, which on Linux \
             sets XDG_RUNTIME_DIR. If you no longer use the manager, delete {}",
            manager.service_file_path(name)?.display()
        )
        .into())
    }

    fn service_file_path(&self, name: &str) -> SetupResult<PathBuf> {
        Ok(match self {
            Self::Systemd => {
                directory_from_env_or_home("XDG_CONFIG_HOME", ".config")?.join(format!("systemd/user/{name}.service"))
            }
            Self::Launchd { .. } => {
                directory_from_env_or_home("HOME", "")?.join(format!("Library/LaunchAgents/{name}.plist"))
            }
        })
    }

    /// Fails if the user has a service of this name that `setup` did not write, in any of the manager's directories.
    fn check_name_is_free(&self, name: &str) -> SetupResult<()> {
        let loaded = || systemctl(&["show", "--property=FragmentPath", "--value", name]).ok().map(PathBuf::from);
        let mut files =
            [self.service_file_path(name)?].into_iter().chain(matches!(self, Self::Systemd).then(loaded).flatten());
        let Some(file) = files.find(|file| file.symlink_metadata().is_ok() && !is_written_by_setup(file)) else {
            return Ok(());
        };
        let advice = "stop that service and move its file away. Nothing was changed";
        Err(format!("setup did not write {}; {advice}", file.display()).into())
    }

    /// Returns the installed services that are not among `services`.
    fn other_installed_services(&self, services: &[UserService]) -> impl Iterator<Item = &'static str> {
        let is_other = |name: &&str| services.iter().all(|service| service.name != *name);
        [NOTIFIER, RELAY]
            .into_iter()
            .filter(is_other)
            .filter(|name| self.service_file_path(name).is_ok_and(|file| is_written_by_setup(&file)))
    }

    /// Plans that exactly these services run.
    pub(super) fn plan_service_changes(&self, services: &[UserService], plan: &mut SetupPlan) -> SetupResult<()> {
        for name in self.other_installed_services(services) {
            plan.add_description(format!("stop the service {name}"));
            plan.plan_file_deletion(&self.service_file_path(name)?, "a service");
        }
        for service in services {
            let name = service.name;
            self.check_name_is_free(name)?;
            let text = match self {
                Self::Systemd => service.systemd_unit(),
                Self::Launchd { .. } => service.launchd_plist(&launchd_log_path(name)?)?,
            };
            plan.plan_file_write_with_mode(&self.service_file_path(name)?, &text, 0o644, "a service")?;
            let verb = if self.is_running(name) { "restart" } else { "start" };
            plan.add_description(format!("{verb} the service {name}, and start it at each login"));
        }
        Ok(())
    }

    /// Stops and disables the installed services that are not among `services`.
    pub(super) fn stop_unlisted_services(&self, services: &[UserService]) -> SetupResult<()> {
        self.other_installed_services(services).try_for_each(|name| match self {
            Self::Systemd => Ok(systemctl(&["disable", "--now", &format!("{name}.service")]).map(drop)?),
            Self::Launchd { domain } => unload_launchd_service(&format!("{domain}/{name}")),
        })
    }

    /// Makes the manager read the service files again, and enables and restarts `services`.
    pub(super) fn reload_and_restart_services(&self, services: &[UserService]) -> SetupResult<()> {
        if matches!(self, Self::Systemd) {
            systemctl(&["daemon-reload"])?;
        }
        services.iter().try_for_each(|service| {
            Ok(self
                .enable_and_restart_service(service.name)
                .map_err(|error| format!("{error}. {}", self.where_to_find_logs(service.name)))?)
        })
    }

    fn enable_and_restart_service(&self, name: &str) -> SetupResult<()> {
        let file = absolute_path_string(&self.service_file_path(name)?)?;
        match self {
            // With a path, `enable` also works if systemd has another XDG_CONFIG_HOME than this shell.
            Self::Systemd => systemctl(&["enable", &file]).and_then(|_| systemctl(&["restart", name]))?,
            Self::Launchd { domain } => {
                let target = format!("{domain}/{name}");
                launchd_log_path(name)?.parent().map_or(Ok(()), create_directory)?;
                unload_launchd_service(&target)?;
                launchctl(&["enable", &target]).and_then(|_| launchctl(&["bootstrap", domain, &file]))?
            }
        };
        Ok(())
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        match self {
            Self::Systemd => systemctl(&["is-active", name]).is_ok(),
            Self::Launchd { domain } => {
                launchctl(&["print", &format!("{domain}/{name}")]).is_ok_and(|state| state.contains("state = running"))
            }
        }
    }

    pub(super) fn starts_at_login(&self, name: &str) -> bool {
        match self {
            Self::Systemd => systemctl(&["is-enabled", name]).is_ok_and(|state| state == "enabled"),
            Self::Launchd { .. } => self.service_file_path(name).is_ok_and(|file| file.exists()),
        }
    }

    /// Returns a sentence on where to find a service's messages.
    pub(super) fn where_to_find_logs(&self, name: &str) -> String {
        match self {
            Self::Systemd => format!("For its log, run `journalctl --user -e -u {name}`"),
            Self::Launchd { .. } => format!("Its log is in ~/Library/Logs/{name}.log"),
        }
    }
}

/// Returns whether `setup` has written this service file.
fn is_written_by_setup(file: &Path) -> bool {
    read_text(file).is_ok_and(|text| text.is_some_and(|text| text.contains(MARK)))
}

fn launchd_log_path(name: &str) -> SetupResult<PathBuf> {
    Ok(directory_from_env_or_home("HOME", "")?.join(format!("Library/Logs/{name}.log")))
}

/// Stops a launchd service if it is loaded. `bootout` can return early, and the service cannot be loaded until it ends.
fn unload_launchd_service(target: &str) -> SetupResult<()> {
    let stopping = launchctl(&["bootout", target]);
    let deadline = Instant::now() + LAUNCHD_STOP_TIMEOUT;
    while launchctl(&["print", target]).is_ok() {
        if Instant::now() > deadline {
            return Err(stopping.err().unwrap_or_else(|| format!("the service {target} does not stop")).into());
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn systemctl(arguments: &[&str]) -> Result<String, String> {
    run_for_output("systemctl", &[&["--user"], arguments].concat())
}

fn launchctl(arguments: &[&str]) -> Result<String, String> {
    run_for_output("launchctl", arguments)
}

/// Runs a program, and returns its output if it succeeds.
pub(super) fn run_for_output(program: &str, arguments: &[&str]) -> Result<String, String> {
    let failed = |reason: &str| format!("`{program} {}` failed: {reason}", arguments.join(" "));
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(&error.to_string()))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(failed(errors.lines().next().unwrap_or(&output.status.to_string()).trim_end_matches('.')));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
