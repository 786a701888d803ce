//! `aep-relay setup`: connects the user's coding agents to a relay that runs as a user service.
//!
//! The command merges its flags into the saved choices, computes every file that follows from them (`plan.rs`), lists
//! the differences and applies them. `connected_agents.rs` chooses the agents, `hooks.rs` handles their settings,
//! `services.rs` and `service_manager.rs` the services, and `launcher.rs` the script that both run. `doctor.rs` checks
//! the result, with the tests in `reachability.rs` and `notification_check.rs`.
//!
//! Invariants: nothing changes before the whole plan is known to be valid. The token is printed only to a terminal, and
//! no service file or hook command contains it or the destination's URL.
//!
//! The command asks before it changes anything, unless it has `--yes` or no terminal. It never changes the user's
//! `relay.toml`, but refuses settings there that conflict with its own, such as `port`. `--remove` keeps the token,
//! `relay.toml`, the history, an idle launcher and the record of replaced commands, which open sessions still need.

mod arguments;
mod codex_hook_trust;
mod connected_agents;
pub(crate) mod doctor;
mod hooks;
mod launcher;
mod notification_check;
mod notifier;
mod plan;
mod reachability;
mod relay_config;
mod service_manager;
mod services;
mod sign_in;

use std::error::Error;
use std::io::{self, IsTerminal, Write};

use super::hook::flag_list::edit_flags;
use super::notify::delivery_test::send_test_message;
use crate::cli::SetupCommand;
use crate::client::installation::{Installation, SetupChoices, new_token, read_token};
use crate::client::terminal_escaping::escape_unprintable;
use crate::client::user_files::create_directory;
use crate::ops::auth::Token;
use crate::ops::config::{Config, PORT_DEFAULT, Source};
use launcher::ProgramLauncher;
use plan::SetupPlan;
use service_manager::UserServiceManager;
use services::UserService;

type SetupResult<T> = Result<T, Box<dyn Error>>;

pub(crate) fn run(command: &SetupCommand, config: &Config) -> SetupResult<u8> {
    let installation = Installation::locate()?;
    let earlier = installation.read_choices();
    let manager = UserServiceManager::detect()?;
    if command.removes {
        // Damaged choices must not prevent a removal.
        if let Err(error) = &earlier {
            print_lines(&format!(
                "Warning: {error}.\nHooks are therefore removed only from the agents' usual directories."
            ))?;
        }
        remove_installation(command, &installation, earlier.ok().flatten().as_ref(), manager.as_ref())?;
        return Ok(0);
    }
    let earlier = earlier?;
    let choices = merge_flags_with_earlier_choices(command, config, &installation, earlier.as_ref())?;
    SetupRun { command, installation, earlier, choices, manager }.install()?;
    Ok(0)
}

/// Applies the command's flags to the earlier choices.
fn merge_flags_with_earlier_choices(
    command: &SetupCommand,
    config: &Config,
    installation: &Installation,
    earlier: Option<&SetupChoices>,
) -> SetupResult<SetupChoices> {
    arguments::reject_flags_reserved_for_setup("--hook-flags", command.hook_flags.as_deref())?;
    arguments::reject_flags_reserved_for_setup("--add-hook-flags", Some(&command.added_hook_flags))?;
    arguments::reject_flags_reserved_for_setup("--notify-flags", command.notify_flags.as_deref())?;
    arguments::reject_flags_reserved_for_setup("--add-notify-flags", Some(&command.added_notify_flags))?;

    let mut choices = earlier.cloned().unwrap_or_else(|| SetupChoices::new(PORT_DEFAULT));
    // `AEP_PORT` may be meant for another relay, and must not move this one.
    if config.settings().iter().any(|setting| setting.name == "port" && setting.source == Source::Flag) {
        choices.port = Some(config.port).filter(|port| *port != 0).ok_or("the hooks need a fixed port, not 0")?;
    }

    if let Some(agents) = &command.agents {
        choices.agents = agents.iter().map(|agent| agent.name().to_owned()).collect();
    }
    let may_connect = connected_agents::may_connect(command, installation, earlier);
    connected_agents::update_choices(&mut choices, may_connect);
    choices.hook_flags = hooks::flags_for_new_hooks(command, choices.hook_flags);
    if command.forgets_link {
        choices.link = None;
    } else if let Some(link) = &command.link {
        choices.link = Some(link.to_string());
    }

    // The destination's file may be its only copy, so it counts even if the choices were deleted.
    let has_notified = choices.notify_flags.is_some() || installation.notify_url.exists();
    let notifies = command.notify.is_some() || (has_notified && !command.stops_notifying);
    if command.notify_flags.is_some() && !notifies {
        return Err("--notify-flags needs a destination; add --notify".into());
    }
    if !command.added_notify_flags.is_empty() && !notifies {
        return Err("--add-notify-flags needs a destination; add --notify".into());
    }

    let flags = command.notify_flags.clone().or(choices.notify_flags).unwrap_or_default();
    choices.notify_flags =
        notifies.then(|| edit_flags(&flags, &command.removed_notify_flags, &command.added_notify_flags));

    // A destination that is named again starts with this shell's CAs alone.
    let earlier_environment = if command.notify.is_some() { &[][..] } else { &choices.notify_environment };
    choices.notify_environment =
        if notifies { notifier::notifier_environment(earlier_environment)? } else { Vec::new() };
    Ok(choices)
}

struct SetupRun<'a> {
    command: &'a SetupCommand,
    installation: Installation,
    earlier: Option<SetupChoices>,
    choices: SetupChoices,
    manager: Option<UserServiceManager>,
}

impl SetupRun<'_> {
    fn install(&self) -> SetupResult<()> {
        let Self { command, installation, choices, manager, .. } = self;
        let mut plan = SetupPlan::default();
        let launcher = ProgramLauncher::new(installation)?;
        launcher.plan_symlink_and_script(&mut plan)?;
        plan.plan_file_if_missing(&installation.token, &format!("{}\n", new_token()), "the relay's token")?;
        plan.plan_file_if_missing(&installation.relay_config, relay_config::INITIAL_TEXT, "the relay's settings")?;
        plan.plan_private_file_write(&installation.choices, &(simd_json::to_string(choices)? + "\n"), "your choices")?;
        let destination = notifier::plan_notifier_files(command, installation, choices, &mut plan)?;
        if let Some(note) = notifier::note_on_removed_flags(self.earlier.as_ref(), choices) {
            plan.add_description(format!("  warning: {note}"));
        }
        let services = UserService::from_choices(installation, choices, destination.as_deref())?;
        let advice = hooks::plan_hook_changes(command, installation, choices, self.earlier.as_ref(), &mut plan)?;
        if let Some(manager) = manager {
            manager.plan_service_changes(&services, &mut plan)?;
        }
        self.check_no_other_program_has_port()?;
        if !confirm_plan_with_user(command, &plan)? {
            return Ok(());
        }

        launcher.update_symlink()?;
        installation.notify_state.parent().map_or(Ok(()), create_directory)?;
        if let Some(manager) = manager {
            manager.stop_unlisted_services(&services)?;
        }
        plan.apply()?;
        let token = read_token(&installation.token).ok_or_else(|| reachability::invalid_token_message(installation))?;
        if let Some(manager) = manager {
            manager.reload_and_restart_services(&services)?;
            let advise = |why| format!("{why}. {}", manager.where_to_find_logs(services::RELAY));
            reachability::wait_for_relay(choices, &token).map_err(advise)?;
        } else {
            print_lines(
                "\nThere is no systemd or launchd for your user. Start the following now and after each reboot:\n",
            )?;
            services.iter().try_for_each(|service| print_lines(&format!("  {}", service.shell_start_command())))?;
            if reachability::check_relay(&choices.url(), &token).is_err() {
                print_lines("\nThen run `aep-relay setup` again, to sign in.")?;
                return advice.iter().try_for_each(|line| print_lines(line));
            }
        }
        print_lines("")?;
        sign_in::show_watch_page_link(installation, choices, &token)?;
        advice.iter().try_for_each(|line| print_lines(line))?;
        let phone = choices.link.as_deref().map_or(Ok(()), |link| sign_in::show_phone_qr_code(link, choices, &token));
        if let Some(service) = services.get(1)
            && (command.link.is_some() || command.notify.is_some())
        {
            self.send_test_notification(service, &token)?;
            print_lines("Sent a test notification.")?;
        }
        phone?;
        print_lines("To check everything:  aep-relay doctor")
    }

    /// Sends a test notification: through the service if it has been started, or else from this process.
    fn send_test_notification(&self, service: &UserService, token: &Token) -> SetupResult<()> {
        let command = notifier::parse_notify_command(&service.command)?;
        match &self.manager {
            Some(manager) => notification_check::check_notification_delivery(
                &command,
                token,
                &manager.where_to_find_logs(service.name),
            ),
            None => Ok(send_test_message(&command).map_err(|why| notification_check::not_delivered_message(&why))?),
        }
    }

    /// Fails if another program has the port, which the hooks would then send their token and events to.
    fn check_no_other_program_has_port(&self) -> SetupResult<()> {
        let url = self.choices.url();
        let token = read_token(&self.installation.token);
        let is_ours = || match &self.manager {
            Some(manager) => {
                let keeps_port = self.earlier.as_ref().is_none_or(|earlier| earlier.port == self.choices.port);
                keeps_port && manager.is_running(services::RELAY)
            }
            None => token.is_some_and(|token| reachability::check_relay(&url, &token).is_ok()),
        };
        if reachability::is_port_in_use(self.choices.port) && !is_ours() {
            let advice = "stop it, or choose another port with --port. Nothing was changed";
            return Err(format!("another program listens on {url}, perhaps a relay that you started; {advice}").into());
        }
        Ok(())
    }
}

fn remove_installation(
    command: &SetupCommand,
    installation: &Installation,
    earlier: Option<&SetupChoices>,
    manager: Option<&UserServiceManager>,
) -> SetupResult<()> {
    let mut plan = SetupPlan::default();
    hooks::plan_removal(installation, earlier, &mut plan)?;
    manager.map_or(Ok(()), |manager| manager.plan_service_changes(&[], &mut plan))?;
    notifier::plan_removal(installation, &mut plan);
    launcher::plan_removal(installation, &mut plan)?;
    plan.plan_file_deletion(&installation.choices, "your choices");

    if plan.description_lines().is_empty() {
        return print_lines("There is nothing to remove.");
    }
    if !confirm_plan_with_user(command, &plan)? {
        return Ok(());
    }

    manager.map_or(Ok(()), |manager| manager.stop_unlisted_services(&[]))?;
    plan.apply()?;
    manager.map_or_else(
        || print_lines("\nStop the relay and `notify` if they are running."),
        |manager| manager.reload_and_restart_services(&[]),
    )?;

    print_lines("\nThe token, the relay's settings, the history and the idle launcher stay until you delete them:")?;
    let kept = [&installation.token, &installation.relay_config, &installation.data, &installation.launcher];
    kept.iter().filter(|path| path.exists()).try_for_each(|path| print_lines(&format!("  {}", path.display())))
}

/// Lists the changes, and returns whether to make them. Asks first if the input is a terminal.
fn confirm_plan_with_user(command: &SetupCommand, plan: &SetupPlan) -> SetupResult<bool> {
    if plan.description_lines().is_empty() {
        print_lines("The files are up to date.")?;
        return Ok(!command.is_dry_run);
    }
    print_lines(if command.is_dry_run { "setup would:" } else { "setup will:" })?;
    plan.description_lines().iter().try_for_each(|line| print_lines(&format!("  {line}")))?;
    if command.is_dry_run || command.skips_confirmation || !io::stdin().is_terminal() {
        return Ok(!command.is_dry_run);
    }
    write!(io::stdout(), "Continue? [Y/n] ")?;
    io::stdout().flush()?;
    let mut answer = String::new();
    let is_answered = io::stdin().read_line(&mut answer)? > 0;
    let agrees = is_answered && matches!(answer.trim().to_lowercase().as_str(), "" | "y" | "yes");
    if agrees { Ok(true) } else { Err("cancelled; nothing was changed".into()) }
}

/// Prints lines of text. A closed output is ignored, so that it cannot end the command halfway through its changes.
fn print_lines(text: &str) -> SetupResult<()> {
    match text.split('\n').try_for_each(|line| writeln!(io::stdout(), "{}", escape_unprintable(line))) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}
