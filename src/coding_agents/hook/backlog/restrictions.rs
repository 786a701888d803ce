//! Removes the content of the unsent events that precede an uninstall, or a change to flags that reveal less.
//!
//! Such events are sent at `metadata`, or at `none` if that is the new level. They also lose their digests, whose text
//! the new flags might mask. A later installation does not undo this. Events do not name the command that stored them,
//! so a change concerns all events of its backlog.
//!
//! A change is applied twice. The command that makes it rewrites the backlogs, which reaches the background processes
//! of earlier releases. Each sender also checks the recorded times before a request, which covers the events that it
//! has already read, the backlogs in another `XDG_STATE_HOME`, and the changes that release 0.9.0 has made.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::{EventBacklog, backlog_name};
use crate::base::time::whole_ms;
use crate::cli::{CodingAgent, HookCommand};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::print_notice;
use crate::coding_agents::hook::event_mapping::{finish_json, read_text_member};
use crate::coding_agents::hook::private_files::record_directories;
use crate::coding_agents::hook::{HookResult, directory_from_env_or_home};
use crate::ops::clock::now_ms;
use crate::relay::capture::{self, Lowered};
use crate::relay::event::{Capture, Fingerprinter, Parser};
use crate::wire::json::{ObjectWriter, Value, quoted, value_at};

/// Stands for all backlogs of an agent, if the relay or the session prefix of a replaced command is not known.
const ANY_BACKLOG: &str = "*";
/// The payload members that a relay keeps at `metadata`, although they are derived from content.
const DERIVED_MEMBERS: [&str; 3] = ["args_digest", "result_digest", "command_range"];

/// The replacement or removal of an installed command.
pub(in crate::coding_agents::hook) struct CommandChange {
    pub(in crate::coding_agents::hook) old_arguments: Vec<String>,
    pub(in crate::coding_agents::hook) new_arguments: Option<Vec<String>>,
    pub(in crate::coding_agents::hook) time_ms: u64,
}

/// The times up to which a backlog's events are limited to each level, or 0.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(in crate::coding_agents::hook) struct BacklogRestriction {
    metadata_until_ms: u64,
    none_until_ms: u64,
}

impl BacklogRestriction {
    fn merge(self, other: Self) -> Self {
        Self {
            metadata_until_ms: self.metadata_until_ms.max(other.metadata_until_ms),
            none_until_ms: self.none_until_ms.max(other.none_until_ms),
        }
    }

    /// Returns an event as it may be sent.
    pub(in crate::coding_agents::hook) fn apply(self, event: &str) -> Cow<'_, str> {
        self.level_for(event).map_or(Cow::Borrowed(event), |level| Cow::Owned(lower_event(event, level)))
    }

    fn level_for(self, event: &str) -> Option<Capture> {
        let time = humantime::parse_rfc3339(&read_text_member(value_at(event, 0)?, "time")?).ok()?;
        let time_ms = whole_ms(time.duration_since(UNIX_EPOCH).ok()?);

        let limits = [(self.none_until_ms, Capture::None), (self.metadata_until_ms, Capture::Metadata)];
        limits.into_iter().find(|(until_ms, _)| time_ms <= *until_ms).map(|(_, level)| level)
    }
}

impl EventBacklog {
    /// Returns what the `agent`'s recorded restrictions and the `unapplied` changes allow this backlog to reveal.
    pub(in crate::coding_agents::hook) fn restriction(
        &self,
        agent: CodingAgent,
        unapplied: &[CommandChange],
    ) -> BacklogRestriction {
        let own_name = self.path.file_stem().unwrap_or_default();
        let recorded =
            record_directories().into_iter().flat_map(|directory| read_restrictions(&file_path(&directory, agent)));

        recorded
            .chain(unapplied.iter().filter_map(restriction_for_change))
            .filter(|(name, _)| name == ANY_BACKLOG || own_name == name.as_str())
            .fold(BacklogRestriction::default(), |all, (_, restriction)| all.merge(restriction))
    }
}

/// Restricts the backlogs that these `changes` concern. The caller has locked the record's `directory`.
pub(in crate::coding_agents::hook) fn restrict_backlogs(
    agent: CodingAgent,
    directory: &Path,
    changes: &[CommandChange],
) -> HookResult<()> {
    let added: Vec<_> = changes.iter().filter_map(restriction_for_change).collect();
    if added.is_empty() {
        return Ok(());
    }

    let path = file_path(directory, agent);
    let mut restrictions = read_restrictions(&path);
    for (name, restriction) in added {
        let recorded = restrictions.entry(name).or_default();
        *recorded = recorded.merge(restriction);
    }
    replace_atomically(&path, simd_json::to_string(&restrictions)?, FileKind::Settings { mode: None })?;

    for backlog in stored_backlogs(agent) {
        let restriction = backlog.restriction(agent, &[]);
        if let Err(error) = backlog.map_events(|event| restriction.apply(event)) {
            print_notice(&format!("warning: {} keeps the content of its events: {error}", backlog.display_path()));
        }
    }
    Ok(())
}

/// Returns the name of a backlog and its restriction, unless the new command reveals all that the old one did.
fn restriction_for_change(change: &CommandChange) -> Option<(String, BacklogRestriction)> {
    let CommandChange { old_arguments: old, new_arguments: new, time_ms } = change;
    if Some(old) == new.as_ref() {
        return None;
    }

    // Only the agent's shell knows the value of a variable.
    let has_variable = old.iter().any(|word| word.contains('$'));
    let parse = |arguments: &Vec<String>| Some(HookCommand::parse_installed(arguments)?.0);
    let (old, new) = (parse(old), new.as_ref().and_then(parse));
    if let (Some(old), Some(new)) = (&old, &new)
        && old.restricted_by(new).is_some_and(|both| both.content_flags() == old.content_flags())
    {
        return None;
    }

    let name = old.as_ref().filter(|_| !has_variable).map_or_else(|| ANY_BACKLOG.to_owned(), backlog_name);
    let is_none = new.is_some_and(|new| new.capture.as_deref() == Some("none"));
    Some((name, BacklogRestriction { metadata_until_ms: *time_ms, none_until_ms: if is_none { *time_ms } else { 0 } }))
}

/// Returns the path of an agent's restrictions in one of the [`record_directories`].
fn file_path(directory: &Path, agent: CodingAgent) -> PathBuf {
    directory.join(format!("{}.backlogs", agent.name()))
}

/// Reads the restrictions by backlog name. An unreadable file limits all events from before it was written.
fn read_restrictions(path: &Path) -> BTreeMap<String, BacklogRestriction> {
    let Ok(modified) = path.metadata().and_then(|file| file.modified()) else { return BTreeMap::new() };

    simd_json::from_slice(&mut fs::read(path).unwrap_or_default()).unwrap_or_else(|_| {
        let metadata_until_ms = modified.duration_since(UNIX_EPOCH).map_or(0, whole_ms).min(now_ms());
        BTreeMap::from([(ANY_BACKLOG.to_owned(), BacklogRestriction { metadata_until_ms, none_until_ms: 0 })])
    })
}

/// Returns the agent's backlogs in this process's state directory.
fn stored_backlogs(agent: CodingAgent) -> impl Iterator<Item = EventBacklog> {
    let state = directory_from_env_or_home("XDG_STATE_HOME", ".local/state").ok();
    let files = state.and_then(|state| fs::read_dir(state.join("aep-relay/backlog")).ok());

    files.into_iter().flatten().flatten().filter_map(move |file| {
        let name = file.file_name().into_string().ok()?;
        (name.starts_with(agent.name()) && name.ends_with(".events")).then(|| EventBacklog { path: file.path() })
    })
}

/// Returns an event without its content above `level`, and without the [`DERIVED_MEMBERS`].
pub(in crate::coding_agents::hook) fn lower_event(event: &str, level: Capture) -> String {
    let mut lowered = Vec::new();
    let event = match Parser::lenient(Fingerprinter::new()).parse(event.as_bytes()) {
        // The hooks' own types have no content, but a relay would remove their whole payload.
        Ok(parsed) if parsed.kind().starts_with("x.") && level == Capture::Metadata => {
            let capture = String::from_utf8_lossy(&quoted(parsed.capture().min(level).as_str())).into_owned();
            return replace_member(event, "capture", |_| capture);
        }
        Ok(parsed) if capture::lower(&parsed, level, &mut lowered) == Lowered::Unchanged => Cow::Borrowed(event),
        Ok(_) => String::from_utf8_lossy(&lowered),
        Err(_) => return replace_member(event, "data", |_| "{}".to_owned()),
    };

    replace_member(&event, "data", |data| {
        let mut kept = ObjectWriter::default();
        for member in data.members().filter(|member| !DERIVED_MEMBERS.contains(&member.name)) {
            kept.raw(member.name, member.value.text.as_bytes());
        }
        finish_json(kept)
    })
}

/// Returns an event in which the member `name`, if there is one, has the JSON that `replace` returns for its value.
fn replace_member(event: &str, name: &str, replace: impl FnOnce(Value<'_>) -> String) -> String {
    let mut changed = event.to_owned();
    if let Some(value) = value_at(event, 0).and_then(|root| root.member(name)) {
        changed.replace_range(value.range(), &replace(value));
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(flags: &str) -> Vec<String> {
        format!("hook codex {flags}").split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_a_change_that_reveals_less_restricts_a_backlog() {
        const REDACTED: &str = "--capture redacted";
        for (old, new, expected) in [
            (REDACTED, None, "own metadata"),
            (REDACTED, Some(""), "own metadata"),
            (REDACTED, Some("--capture none"), "own none"),
            (REDACTED, Some("--capture redacted --secret-env PIN"), "own metadata"),
            (REDACTED, Some("--capture redacted --session-prefix pay-"), "own metadata"),
            (REDACTED, Some("--capture redacted --url unix:/other.sock"), "own metadata"),
            ("", Some("--capture metadata"), "own metadata"),
            ("--capture full", Some("--capture redacted --tool-output"), "own metadata"),
            ("--capture redacted --tool-output", Some(REDACTED), "own metadata"),
            ("--capture redacted --keep-pii", Some(REDACTED), "own metadata"),
            ("$FLAGS", None, "any metadata"),
            ("--session-prefix $TEAM", None, "any metadata"),
            ("$FLAGS", Some("$FLAGS"), ""),
            (REDACTED, Some("--capture full"), ""),
            ("--capture redacted --tool-output", Some("--capture full"), ""),
            ("--capture redacted --secret-env PIN", Some(REDACTED), ""),
            ("--capture redacted --allow-cancel", Some("--capture redacted --wait 0"), ""),
        ] {
            let change = CommandChange { old_arguments: arguments(old), new_arguments: new.map(arguments), time_ms: 1 };
            let found = restriction_for_change(&change).map(|(name, restriction)| {
                let backlog = if name == ANY_BACKLOG { "any" } else { "own" };
                format!("{backlog} {}", if restriction.none_until_ms > 0 { "none" } else { "metadata" })
            });
            assert_eq!(found.unwrap_or_default(), expected, "{old} to {new:?}");
        }
    }

    #[test]
    fn an_event_is_lowered_by_the_changes_that_follow_it() {
        let restriction = BacklogRestriction { metadata_until_ms: 2000, none_until_ms: 1000 };
        let event = |second: u32, kind: &str, rest: &str| {
            let start = r#"{"aep":"0.1","id":"e","source":"aep://m/a","agent":"codex","session":"s","seq":0"#;
            format!(r#"{start},"type":"{kind}","time":"1970-01-01T00:00:0{second}.000Z","capture":{rest}}}"#)
        };
        let call = r#""full","data":{"tool":{"name":"Bash"},"args_digest":"d","args":{"command":"ls"}}"#;
        let bare_call = r#""metadata","data":{"tool":{"name":"Bash"}}"#;

        for (second, kind, stored, sent) in [
            (3, "tool.requested", call, call),
            (2, "tool.requested", call, bare_call),
            (1, "tool.requested", call, r#""none""#),
            (2, "tool.requested", r#""none""#, r#""none""#),
            (2, "tool.completed", r#""metadata","data":{"tool":{"name":"Bash"},"result_digest":"d"}"#, bare_call),
            (2, "run.finished", r#""redacted","data":{"summary":"s","summary.task":"t"}"#, r#""metadata","data":{}"#),
            (
                2,
                "attention.requested",
                r#""redacted","data":{"kind":"permission","prompt":"ls","command_range":[0,2]}"#,
                r#""metadata","data":{"kind":"permission","prompt":"codex requests permission"}"#,
            ),
            (2, "x.aep-relay.attention.presence", r#""full","data":{"a":true}"#, r#""metadata","data":{"a":true}"#),
            (1, "x.aep-relay.attention.presence", r#""full","data":{"a":true}"#, r#""none""#),
            (2, "", call, r#""full","data":{}"#),
        ] {
            assert_eq!(restriction.apply(&event(second, kind, stored)), event(second, kind, sent));
        }
        assert_eq!(restriction.apply("{"), "{", "the last line of a token's probe");
    }
}
