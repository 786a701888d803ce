//! The services that `setup` runs, and their files for systemd and launchd.

use std::io;
use std::path::Path;

use super::{SetupResult, notifier, relay_config};
use crate::client::installation::{Installation, SetupChoices};
use crate::client::user_files::{absolute_path_string, shell_join};

pub(super) const RELAY: &str = "aep-relay";
pub(super) const NOTIFIER: &str = "aep-relay-notify";

/// Marks the service files that `setup` may replace and delete.
pub(super) const MARK: &str = "Written by `aep-relay setup`.";

pub(super) struct UserService {
    pub(super) name: &'static str,
    /// The program and its arguments.
    pub(super) command: Vec<String>,
    /// The names and values of its variables.
    environment: Vec<(String, String)>,
}

impl UserService {
    /// Returns the relay, and then the notifier if there is a `destination`.
    pub(super) fn from_choices(
        installation: &Installation,
        choices: &SetupChoices,
        destination: Option<&str>,
    ) -> SetupResult<Vec<Self>> {
        let launcher = absolute_path_string(&installation.launcher)?;
        let token = ["--token-file".to_owned(), absolute_path_string(&installation.token)?];
        let relay = [launcher.clone()].into_iter().chain(relay_config::relay_arguments(installation, choices)?);
        let mut services = vec![Self { name: RELAY, command: relay.collect(), environment: Vec::new() }];
        if let Some(destination) = destination {
            let arguments = notifier::notify_arguments(installation, choices, destination)?;
            let command = [launcher].into_iter().chain(arguments).chain(token).collect();
            services.push(Self { name: NOTIFIER, command, environment: choices.notify_environment.clone() });
        }
        Ok(services)
    }

    fn environment_assignments(&self) -> impl Iterator<Item = String> {
        self.environment.iter().map(|(name, value)| format!("{name}={value}"))
    }

    /// Returns the shell command that starts the service without a manager.
    pub(super) fn shell_start_command(&self) -> String {
        let env = (!self.environment.is_empty()).then(|| "env".to_owned());
        shell_join(
            &env.into_iter()
                .chain(self.environment_assignments())
                .chain(self.command.iter().cloned())
                .collect::<Vec<_>>(),
        )
    }

    /// Returns the systemd unit. It restarts without a limit, because the program is missing during some upgrades.
    pub(super) fn systemd_unit(&self) -> String {
        let (description, settings) = match self.name {
            RELAY => ("Relay for coding agents' events".to_owned(), "Type=notify\nRestartSec=2"),
            _ => (format!("Notifications about coding agents\nAfter={RELAY}.service"), "RestartSec=10"),
        };
        // systemd refuses some characters in the program's own path, but not in its arguments.
        let command =
            self.command.iter().map(|word| quote_for_systemd(&word.replace('$', "$$"))).collect::<Vec<_>>().join(" ");
        let environment: String =
            self.environment_assignments().map(|word| format!("Environment={}\n", quote_for_systemd(&word))).collect();
        format!(
            "# {MARK} To change it, use `systemctl --user edit {name}`.\n\
             [Unit]\nDescription={description}\nStartLimitIntervalSec=0\n\n\
             [Service]\nExecStart=/bin/sh {command}\n{environment}SyslogIdentifier={name}\n{settings}\nRestart=always\n\
             # Invalid settings.\nRestartPreventExitStatus=2\n\
             # A stop by SIGTERM.\nSuccessExitStatus=143\nUMask=0077\n\n\
             [Install]\nWantedBy=default.target\n",
            name = self.name
        )
    }

    /// Returns the property list of a launchd agent that appends its messages to `log`.
    ///
    /// launchd throttles the CPU and I/O of every `ProcessType` but `Interactive`, and an agent waits for these
    /// services.
    pub(super) fn launchd_plist(&self, log: &Path) -> io::Result<String> {
        let arguments: String = self.command.iter().map(|word| format!("    {}\n", xml_string(word))).collect();
        let variable = |(name, value): &(String, String)| format!("<key>{name}</key>{}", xml_string(value));
        let environment: String = self.environment.iter().map(variable).collect();
        Ok(format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<!-- {MARK} -->\n\
             <plist version=\"1.0\">\n<dict>\n  <key>Label</key>{}\n  \
             <key>ProgramArguments</key>\n  <array>\n{arguments}  </array>\n  \
             <key>EnvironmentVariables</key><dict>{environment}</dict>\n  \
             <key>ProcessType</key><string>Interactive</string>\n  \
             <key>RunAtLoad</key><true/>\n  <key>KeepAlive</key><true/>\n  \
             <key>Umask</key><integer>63</integer>\n  <key>StandardErrorPath</key>{}\n</dict>\n</plist>\n",
            xml_string(self.name),
            xml_string(&absolute_path_string(log)?)
        ))
    }
}

/// Quotes one word of a unit, in which systemd would expand `%`. It expands `$` only in a command.
fn quote_for_systemd(word: &str) -> String {
    let escaped = word.chars().map(|character| match character {
        '%' | '\\' => format!("{character}{character}"),
        '"' => "\\\"".to_owned(),
        _ if character.is_ascii_control() => format!("\\x{:02x}", u32::from(character)),
        _ => character.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

fn xml_string(text: &str) -> String {
    format!("<string>{}</string>", text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
}
