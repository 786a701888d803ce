//! The rules of [`EffectiveSettings::find`], with records in the format of release 0.9.0.

use std::cell::RefCell;

use super::*;
use crate::relay::event::Capture;

/// The time of every change in the table.
const CHANGED_MS: u64 = 100;
const BEFORE: u64 = CHANGED_MS - 1;
const REDACTED: &str = "--capture redacted";

fn arguments(flags: &str) -> Vec<String> {
    let url = if flags.contains("--url") { "" } else { "--url unix:/relay" };
    format!("hook codex {url} {flags}").split_whitespace().map(str::to_owned).collect()
}

/// Returns an entry for a command with these flags. `None` is a lost command or a missing successor.
fn entry(old: Option<&str>, new: Option<&str>) -> String {
    let json = |flags: Option<&str>| simd_json::to_string(&flags.map(arguments)).unwrap();
    let replaced_ms = if old.is_some() && old == new { 0 } else { CHANGED_MS };
    format!(
        r#"{{"settings_file":"/hooks.json","hook":"Stop","arguments":{},"successor":{},"replaced_ms":{replaced_ms},
            "restricted_ms":{replaced_ms}}}"#,
        json(old),
        json(new),
    )
}

/// Describes the settings of a process with these flags, in which only the variable `SET` has a value.
fn outcome(flags: &str, entries: &[String], loaded_ms: u64) -> String {
    let arguments = arguments(flags);
    let (own, _) = HookCommand::parse_installed(&arguments).unwrap();
    let record: Vec<RecordedCommand> =
        simd_json::from_slice(&mut format!("[{}]", entries.join(",")).into_bytes()).unwrap();

    let masked_files = RefCell::new(Vec::new());
    let policy_of = |_: &HookCommand, files: &[PathBuf]| {
        masked_files.replace(files.to_vec());
        ContentPolicy::with_token(Capture::Metadata, "token")
    };
    let has_variable = |name: &str| name == "SET";
    let inputs =
        ProcessInputs { arguments: &arguments, record: &record, has_variable: &has_variable, policy_of: &policy_of };
    let settings = EffectiveSettings::find(&own, inputs, || loaded_ms);

    let command = &settings.command;
    let level = command.capture.as_deref().unwrap_or("default");
    let mut words = vec![settings.disconnection.map_or(level, |why| why.kind).to_owned()];
    words.extend(command.secret_variables.iter().chain(&command.machine).cloned());
    words.extend(masked_files.take().iter().map(|file| file.display().to_string()));
    let switches = [
        (command.keeps_pii, "pii"),
        (command.shows_tool_output, "output"),
        (command.allows_cancel, "cancel"),
        (settings.refuses_answers(), "no-answers"),
        (settings.restricted_ms == Some(CHANGED_MS), "restricted"),
    ];
    words.extend(switches.into_iter().filter(|(is_on, _)| *is_on).map(|(_, word)| word.to_owned()));
    words.join(" ")
}

#[test]
fn a_process_gets_only_what_its_own_command_and_each_later_successor_allow() {
    const REMOVED: &str = "hooks_removed no-answers restricted";
    const WITH_OUTPUT: &str = "--capture redacted --tool-output";
    const MOVED: &str = "hooks_moved no-answers restricted";
    const UNKNOWN: &str = "hooks_unknown no-answers restricted";
    let replaced = |old, new| (old, vec![entry(Some(old), Some(new))], BEFORE);
    let removed = |old, own| (own, vec![entry(Some(old), None)], BEFORE);
    let two_files = vec![entry(Some(""), Some("--secret-env SET")), entry(Some(""), Some("--capture none"))];

    for ((own, record, loaded_ms), expected) in [
        // Which entries apply.
        ((REDACTED, vec![], 0), "redacted"),
        (replaced(REDACTED, REDACTED), "redacted"),
        (removed(REDACTED, REDACTED), REMOVED),
        ((REDACTED, vec![entry(Some(REDACTED), None)], 0), REMOVED),
        ((REDACTED, vec![entry(Some(REDACTED), None)], CHANGED_MS), "redacted"),
        (removed(REDACTED, "--capture full"), "full output"),
        (removed(REDACTED, "--capture redacted --settings /other.json"), "redacted"),
        (removed("--capture redacted --settings /other.json", REDACTED), "redacted"),
        (removed(REDACTED, "--capture redacted --monitor=s"), REMOVED),
        (removed("$FLAGS", REDACTED), REMOVED),
        (removed("--token-file ~/token", "--token-file /home/ann/token"), REMOVED),
        (("", two_files, BEFORE), "none SET restricted"),
        // What disconnects.
        (removed("--allow-cancel", "--allow-cancel"), REMOVED),
        (replaced("", "--url unix:/other"), MOVED),
        (replaced("", "--session-prefix pay-"), MOVED),
        (replaced("", "--flag-of-a-later-release"), UNKNOWN),
        ((REDACTED, vec![entry(None, None)], BEFORE), UNKNOWN),
        ((REDACTED, vec![entry(None, None)], CHANGED_MS), "redacted"),
        // What restricts.
        (replaced("--capture full", REDACTED), "redacted restricted"),
        (replaced("--capture full", WITH_OUTPUT), "redacted output restricted"),
        (replaced(WITH_OUTPUT, REDACTED), "redacted restricted"),
        (replaced(REDACTED, ""), "default restricted"),
        (replaced("", "--capture metadata"), "metadata restricted"),
        (replaced("--capture metadata", "--capture none"), "none restricted"),
        (replaced("--keep-pii", ""), "default restricted"),
        (replaced("--allow-cancel", ""), "default restricted"),
        (replaced("", "--wait 0"), "default no-answers restricted"),
        (replaced(REDACTED, "--capture redacted --secret-env SET"), "redacted SET restricted"),
        (replaced(REDACTED, "--capture redacted --secret-env UNSET"), "metadata UNSET restricted"),
        // What does not.
        (replaced(REDACTED, WITH_OUTPUT), "redacted"),
        (replaced(WITH_OUTPUT, "--capture full"), "redacted output"),
        (replaced("--secret-env UNSET", ""), "default UNSET"),
        (replaced("--capture none", "--capture full --keep-pii --allow-cancel"), "none"),
        (replaced("--keep-pii --allow-cancel", "--keep-pii --allow-cancel --wait 9s"), "default pii cancel"),
        (replaced(REDACTED, "--capture redacted --settings /hooks.json"), "redacted"),
        (replaced("", "--machine desk"), "default desk"),
        (replaced("", "--token-file /new.token"), "default /new.token"),
    ] {
        assert_eq!(outcome(own, &record, loaded_ms), expected, "{own:?} at {loaded_ms} with {record:?}");
    }
}
