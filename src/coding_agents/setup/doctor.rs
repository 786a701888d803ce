//! `aep-relay doctor`: checks what `setup` has installed, and stops at the first problem.
//!
//! Each check depends only on earlier ones, so its failure has one cause, and its message names one remedy.

use std::cell::Cell;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::Serialize;

use super::connected_agents::{advice_on_connecting, chosen_settings_files, is_connected};
use super::hooks;
use super::service_manager::{UserServiceManager, run_for_output};
use super::services::UserService;
use super::{SetupResult, codex_hook_trust, notification_check, notifier, print_lines, reachability};
use crate::cli::{CodingAgent, NotifyCommand, VERSION};
use crate::client::installation::{Installation, SetupChoices, find_programs_in_path, read_token};
use crate::client::user_files::absolute_path_string;
use crate::coding_agents::hook::agent_differences::program_name;
use crate::coding_agents::hook::claude_version::may_have;
use crate::coding_agents::hook::settings_file::{HookSettingsFile, has_exit_status_guard};
use crate::ops::auth::Token;

const RUN_SETUP: &str = "Run `aep-relay setup`";
/// A longer `--after` is pointed out, because a user who tries a question would give up before its notification.
const LONG_DELAY: Duration = Duration::from_secs(30);

pub(crate) fn run() -> SetupResult<u8> {
    match check_everything() {
        Ok(verdict) => print_lines(&format!("\n{verdict}")).map(|()| 0),
        Err(problem) => print_lines(&format!("FAILED   {problem}")).map(|()| 1),
    }
}

fn print_passed(what: &str) -> SetupResult<()> {
    print_lines(&format!("ok       {what}"))
}

fn print_skipped(what: &str) -> SetupResult<()> {
    print_lines(&format!("skipped  {what}"))
}

/// Returns the last line of the report, unless a check fails.
fn check_everything() -> SetupResult<&'static str> {
    let installation = Installation::locate()?;
    let choices =
        installation.read_choices()?.ok_or_else(|| format!("nothing is set up for this user. {RUN_SETUP}"))?;
    let token = read_token(&installation.token).ok_or_else(|| reachability::invalid_token_message(&installation))?;
    let destination = choices.notify_flags.as_ref().map(|_| notifier::saved_destination(&installation)).transpose()?;
    let services = UserService::from_choices(&installation, &choices, destination.as_deref())?;
    let checks = SetupChecks {
        installation,
        choices,
        token,
        manager: UserServiceManager::detect()?,
        has_warned: Cell::new(false),
    };

    checks.check_launcher()?;
    checks.check_relay(&services[0])?;
    checks.check_agents()?;

    match &checks.choices.link {
        Some(link) => {
            reachability::check_phone_url(link, &checks.choices, &checks.token)?;
            print_passed(&format!("{link} leads to the relay"))?;
        }
        None => print_skipped("no address for a phone; add one with `aep-relay setup --link URL`")?,
    }

    match services.get(1) {
        Some(service) => checks.check_notifier(service)?,
        None => print_skipped("no notifications; add them with `aep-relay setup --notify URL`")?,
    }

    Ok(if checks.has_warned.get() { "No check failed, but see the warnings above." } else { "Found no problem." })
}

struct SetupChecks {
    installation: Installation,
    choices: SetupChoices,
    token: Token,
    manager: Option<UserServiceManager>,
    has_warned: Cell<bool>,
}

impl SetupChecks {
    fn check_launcher(&self) -> SetupResult<()> {
        let version = run_for_output(&absolute_path_string(&self.installation.launcher)?, &["--version"]);
        match version.map_err(|why| format!("the hooks cannot start aep-relay: {why}. {RUN_SETUP}"))? {
            version if version.ends_with(VERSION) => print_passed(&format!("the hooks and services start {version}")),
            version => {
                Err(format!("the hooks and services start {version}, but this is {VERSION}. {RUN_SETUP}").into())
            }
        }
    }

    /// Checks that the manager runs a service now and after a reboot.
    fn check_service(&self, UserService { name, .. }: &UserService) -> SetupResult<()> {
        match &self.manager {
            None => {
                print_skipped(&format!("without systemd or launchd, {name} does not start by itself after a reboot"))
            }
            Some(manager) if !manager.starts_at_login(name) => {
                Err(format!("the service {name} does not start at login. {RUN_SETUP}").into())
            }
            Some(manager) if !manager.is_running(name) => {
                Err(format!("the service {name} is not running. {RUN_SETUP}. {}", manager.where_to_find_logs(name))
                    .into())
            }
            Some(_) => print_passed(&format!("the service {name} is running, and starts at each login")),
        }
    }

    /// Returns advice for a service that does not work.
    fn restart_advice(&self, service: &UserService) -> String {
        match &self.manager {
            Some(manager) => format!("{RUN_SETUP} to restart it. {}", manager.where_to_find_logs(service.name)),
            None => format!("Start it with `{}`", service.shell_start_command()),
        }
    }

    fn check_relay(&self, service: &UserService) -> SetupResult<()> {
        self.check_service(service)?;
        let url = self.choices.url();
        reachability::check_relay(&url, &self.token)
            .map_err(|why| format!("{why}. {}", self.restart_advice(service)))?;
        print_passed(&format!("the relay at {url} accepts the token"))
    }

    fn check_agents(&self) -> SetupResult<()> {
        let files = chosen_settings_files(&self.choices);
        if files.is_empty() {
            return Err(hooks::NO_AGENT.into());
        }

        let (connected, others): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(agent, path)| is_connected(*agent, path));
        for (agent, path) in others {
            print_skipped(&advice_on_connecting(agent, &path, &self.choices))?;
        }
        connected.into_iter().try_for_each(|(agent, path)| self.check_agent(agent, path))
    }

    fn check_agent(&self, agent: CodingAgent, path: PathBuf) -> SetupResult<()> {
        let file = HookSettingsFile::read(agent, Some(path))?;
        let name = agent.name();
        let path = file.path.display();

        if let Some(note) = file.note_on_user_wrapped_hooks()? {
            print_lines(&format!("note     {note}"))?;
        }
        let Some(hook) = file.installed_hooks()?.into_iter().next() else {
            return print_skipped(&format!("{name} runs aep-relay only through your own commands"));
        };
        if !hooks::belongs_to_installation(&hook, &self.installation, Some(&self.choices)) {
            return print_skipped(&format!("{name} publishes to another relay, {}", hook.url));
        }

        if file.installed_hooks()?.iter().any(|hook| !may_have(agent, &hook.name, true)) {
            return Err(format!("{name} ignores {path}: it is too old for the Interrupt hook. {RUN_SETUP}").into());
        }
        let advice = hooks::advice_on_missing_hooks(&file, &file.missing_hooks()?, &self.choices)?;
        for note in advice.into_iter().chain(file.note_on_version()?) {
            print_lines(&format!("note     {note}"))?;
        }
        if let Some(setting) = file.setting_that_disables_hooks()? {
            return Err(format!("{name} runs no hooks. Remove the setting {setting} from {path}").into());
        }
        self.warn_of_hooks_without_exit_guard(&file)?;

        if agent == CodingAgent::Codex {
            let program = find_programs_in_path(program_name(agent)).into_iter().next();
            match program.and_then(|program| codex_hook_trust::codex_runs_all_our_hooks(&program, file.path.parent()?))
            {
                Some(true) => print_passed("codex trusts the hooks")?,
                Some(false) => {
                    let advice =
                        "trust and enable them in /hooks. Its config.toml must not set features.hooks to false";
                    return Err(format!("codex skips the hooks. Start codex, and {advice}").into());
                }
                None => print_skipped("could not ask codex whether it trusts the hooks; see /hooks in codex")?,
            }
        }

        for event in ["SessionStart", "SessionEnd"] {
            run_installed_hook_command(&hook.line, agent, event)
                .map_err(|why| format!("a hook of {name} fails: {why}. {RUN_SETUP}"))?;
        }
        print_passed(&format!("the hooks of {name} publish to the relay"))
    }

    /// Warns of commands that work now, but could block their agent once the program is gone.
    fn warn_of_hooks_without_exit_guard(&self, file: &HookSettingsFile) -> SetupResult<()> {
        // `setup` leaves the commands that Codex trusts unguarded, and relies on the launcher instead.
        let relies_on_launcher = file.agent == CodingAgent::Codex;
        if relies_on_launcher
            || file
                .installed_commands()?
                .into_iter()
                .filter_map(|(_, line)| line)
                .all(|line| has_exit_status_guard(&line))
        {
            return Ok(());
        }
        self.has_warned.set(true);
        print_lines(&format!("WARNING  a missing or damaged aep-relay could block {}. {RUN_SETUP}", file.agent.name()))
    }

    fn check_notifier(&self, service: &UserService) -> SetupResult<()> {
        self.check_service(service)?;
        let command = notifier::parse_notify_command(&service.command)?;
        notification_check::check_notification_delivery(&command, &self.token, &self.restart_advice(service))?;
        print_passed(
            "notify has received an event and delivered a test notification, which your phone should show now",
        )?;
        self.describe_notifier_limits(&command).iter().try_for_each(|limit| print_lines(&format!("note     {limit}")))
    }

    /// Describes the user's flags that keep a real question from being reported as the test was.
    fn describe_notifier_limits(&self, command: &NotifyCommand) -> Vec<String> {
        let mut limits = Vec::new();
        if let Some(agents) = notification_check::notifier_filter_values(command, "agent") {
            let connected = self.choices.settings_files.iter().map(|(name, _)| name);
            let omitted = connected.filter(|name| !agents.contains(name));
            limits.extend(omitted.map(|name| format!("--agent leaves out {name}")));
        }
        if notification_check::notifier_filter_values(command, "session").is_some() {
            limits.push("--session leaves out every other session, and each start of an agent is a new one".to_owned());
        }
        if command.after > LONG_DELAY {
            limits.push(format!("--after delays each question by {}", humantime::format_duration(command.after)));
        }
        limits
            .iter()
            .map(|limit| format!("{limit}. To change that, run `aep-relay setup --remove-notify-flags=FLAG`"))
            .collect()
    }
}

/// Runs an installed hook command as its agent would. A hook reports a failure only on standard error.
fn run_installed_hook_command(line: &str, agent: CodingAgent, hook_event_name: &str) -> SetupResult<()> {
    #[derive(Serialize)]
    struct TestHookInput<'a> {
        hook_event_name: &'a str,
        session_id: String,
        source: &'a str,
    }
    let session_id = format!("aep-relay-doctor-{}", agent.name());
    let input = simd_json::to_vec(&TestHookInput { hook_event_name, session_id, source: "startup" })?;
    let mut shell = Command::new("/bin/sh");
    let mut hook =
        shell.args(["-c", line]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // A command that fails at once does not read its input, and says why below.
    let _unread = hook.stdin.take().map(|mut pipe| pipe.write_all(&input));
    let output = hook.wait_with_output()?;
    match String::from_utf8_lossy(&output.stderr).lines().next() {
        Some(error) => Err(error.trim_start_matches("aep-relay: ").into()),
        None if !output.status.success() => Err(output.status.to_string().into()),
        None => Ok(()),
    }
}
