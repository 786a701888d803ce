//! Tests how a command line becomes a subcommand and its settings.

use super::command_line::build_full_parser;
use super::*;
use crate::ops::config::{ConfigError, all_setting_rows};
use crate::ops::machine_resources::Machine;

fn resolve_with(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Invocation, ConfigError> {
    let line = CommandLine::parse(["aep-relay"].iter().chain(arguments)).unwrap();
    let variable = |name: &str| environment.iter().find(|(of, _)| *of == name).map(|(_, value)| value.into());
    Invocation::resolve(&line, &variable, Machine { cores: 2, descriptors: 20_000, memory: 20 << 30 })
}

#[test]
fn every_setting_has_a_flag_whose_help_names_its_variable_and_default() {
    let parser = build_full_parser();
    for row in all_setting_rows() {
        let argument = parser.get_arguments().find(|argument| argument.get_long() == Some(row.flag)).unwrap();
        let help = argument.get_help().unwrap().to_string();
        assert!(help.ends_with(&format!("[{}, {}]", row.variable_name(), row.default_text())), "{help}");

        let line = CommandLine::parse(["aep-relay", &format!("--{}=a=b\n", row.flag)]).unwrap();
        assert_eq!(line.flags.values, [(row.flag, "a=b\n".to_owned())].into());
    }
}

#[test]
fn a_value_that_names_a_subcommand_is_not_taken_for_one() {
    let Invocation { command, config } = resolve_with(&["--data-dir", "sessions"], &[]).unwrap();
    assert!(command.is_none() && config.data_dir.as_os_str() == "sessions");
}

#[test]
fn a_tilde_that_cannot_be_expanded_is_refused_in_a_backup_directory() {
    let refusal = resolve_with(&["backup", "~ada/copy"], &[("HOME", "/home/ada")]).unwrap_err();
    assert!(refusal.to_string().contains("~USER"));
}

#[test]
fn flags_may_precede_or_follow_a_subcommand_and_the_last_wins() {
    let written = |arguments: &[&str]| {
        let Invocation { command, config } = resolve_with(arguments, &[]).unwrap();
        let action = command.map(|command| match command {
            Command::DeadLetters(options) => options.action,
            other => panic!("{other:?}"),
        });
        (action, config.data_dir.to_str().unwrap().parse::<u8>().unwrap(), config.limits.sessions)
    };
    let list = |limit| Some(DeadLetterAction::List { tenant: None, session: None, limit, json: false });
    assert_eq!(written(&["--data-dir=1", "--sessions"]), (None, 1, true));
    assert_eq!(written(&["--data-dir=1", "--sessions", "dlq", "list"]), (list(None), 1, true));
    assert_eq!(written(&["dlq", "--data-dir=1", "list", "--sessions", "--limit=7"]), (list(Some(7)), 1, true));
    assert_eq!(written(&["dlq", "--sessions", "list", "--data-dir=1"]), (list(None), 1, true));

    let show = Some(DeadLetterAction::Show { id: "x".to_owned() });
    assert_eq!(written(&["--data-dir=1", "dlq", "--data-dir=2", "show", "x", "--data-dir=3"]), (show, 3, false));

    let selection = DeadLetterSelection { id: Some("x".to_owned()), session: None, tenant: None };
    assert_eq!(written(&["--data-dir=1", "dlq", "drop", "x"]).0, Some(DeadLetterAction::Drop(selection.clone())));
    let redrive = DeadLetterAction::Redrive { selection, to_all: false };
    assert_eq!(written(&["dlq", "redrive", "x", "--data-dir=1"]).0, Some(redrive));
}

#[test]
fn every_account_command_is_parsed() {
    let x = || "x".to_owned();
    let credential = || NewCredential { account: x(), lifetime: None };
    let scopes = vec!["rpc".to_owned(), "read".to_owned()];
    for (line, expected) in [
        ("account add x", Command::Account(AccountCommand::Add { name: x() })),
        ("token issue x", Command::Token(TokenCommand::Issue(credential()))),
        ("token revoke x", Command::Token(TokenCommand::Revoke { id: x() })),
        (
            "key issue x --scopes rpc,read --data-dir=1",
            Command::Key(KeyCommand::Issue { scopes, credential: credential() }),
        ),
        ("key revoke x", Command::Key(KeyCommand::Revoke { id: x() })),
        ("device list x", Command::Device(DeviceCommand::List { name: x() })),
    ] {
        let command = resolve_with(&Vec::from_iter(line.split(' ')), &[]).unwrap().command.unwrap();
        assert_eq!(format!("{command:?}"), format!("{expected:?}"));
    }

    for wrong in [&["key", "issue", "x"][..], &["key", "issue", "x", "--scopes=admin"], &["account"], &["token", "x"]] {
        assert!(CommandLine::parse(["aep-relay"].iter().chain(wrong)).is_err(), "{wrong:?}");
    }
}

#[cfg(feature = "client")]
#[test]
fn commands_connect_to_the_address_in_flags_or_the_file() {
    let file = std::env::temp_dir().join(format!("aep-cli-target-{}.toml", std::process::id()));
    std::fs::write(&file, "host = '::'\nport = 1\nadmin = 'unix:/admin'").unwrap();
    for (arguments, expected) in [
        (&["tail"][..], "http://[::1]:1"),
        (&["tail", "--host=0.0.0.0", "--port=2"], "http://127.0.0.1:2"),
        (&["tail", "--listen=unix:/relay"], "unix:/relay"),
        (&["tail", "--url=http://relay"], "http://relay"),
        (&["check", "http://relay"], "http://relay"),
        (&["check", "--url=http://relay"], "http://relay"),
        (&["drain"], "unix:/admin"),
        (&["--admin=3", "drain"], "http://127.0.0.1:3"),
    ] {
        let url = match resolve_with(arguments, &[("AEP_CONFIG", file.to_str().unwrap()), ("AEP_PORT", "x")])
            .unwrap()
            .command
        {
            Some(Command::Tail(command)) => command.client.relay.url,
            Some(Command::Check(command)) => command.url().clone(),
            Some(Command::Operator(command)) => command.options().url.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(url.to_string(), expected, "{arguments:?}");
    }
    std::fs::remove_file(file).unwrap();
    assert!(
        resolve_with(&["tail", "--port=1", "--listen=unix:/relay"], &[]).unwrap_err().to_string().contains("both name")
    );
}
