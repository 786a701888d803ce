//! Adds and removes our handlers in the JSON of an agent's settings. Edits splice the text, so everything else keeps
//! its bytes, and removing the handlers restores the earlier text.
//!
//! Codex remembers which handlers are trusted or disabled by their positions, so no edit may move one of the user's.
//! Removing a handler that precedes one of the user's therefore leaves an empty entry. The user's own commands that
//! wrap the hook are preserved.

mod comments;
pub(super) mod shell_command;

use std::ops::Range;

use super::event_mapping::read_text_member;
use super::question::array_elements;
use crate::base::invisible_characters::with_invisible_character;
use crate::cli::CodingAgent;
use crate::wire::json::{Kind, Value, scan, value_at};
use comments::CommentedJson;
use shell_command::CommandKind;

/// Keeps the position of a removed handler that others follow in its group. Codex skips it.
const VACANT_HANDLER: &str = r#"{ "type": "command", "command": "" }"#;
/// Keeps the position of a removed group that others follow.
const VACANT_GROUP: &str = r#"{ "hooks": [] }"#;

/// The text of a settings file. Apart from its comments, it is always a valid JSON object.
pub(super) struct AgentSettings<'a> {
    json: CommentedJson,
    agent: CodingAgent,
    /// The path of this program.
    program: &'a str,
}

impl<'a> AgentSettings<'a> {
    /// Parses the text. An agent that ignores a file with comments must not get hooks in one.
    pub(super) fn parse(text: &str, agent: CodingAgent, program: &'a str) -> Result<Self, String> {
        let mut json = CommentedJson::new(text.to_owned());
        if json.has_comments() && !matches!(agent, CodingAgent::QwenCode | CodingAgent::GeminiCli) {
            return Err("it has comments, which this agent does not accept".to_owned());
        }
        if json.without_comments().trim().is_empty() {
            json.replace_keeping_comments(0..text.len(), "{}\n");
        }
        let root = scan(json.without_comments().as_bytes())
            .map_err(|error| with_invisible_character(format!("it is not valid JSON: {error}"), text, Some(error.at)))?
            .root;
        if root.kind != Kind::Object || root.member("hooks").is_some_and(|hooks| hooks.kind != Kind::Object) {
            return Err("it must be a JSON object, and so must its member \"hooks\"".to_owned());
        }
        Ok(Self { json, agent, program })
    }

    pub(super) fn text(&self) -> &str {
        self.json.text()
    }

    fn root_json_value(&self) -> Option<Value<'_>> {
        let plain = self.json.without_comments();
        value_at(plain, plain.len() - plain.trim_start().len())
    }

    /// Returns the command of our handler of `hook`.
    pub(super) fn handler_command(&self, hook: &str) -> Option<String> {
        let mut handlers = array_elements(self.root_json_value()?.member("hooks")?, hook)
            .flat_map(|group| array_elements(group, "hooks"));
        read_text_member(handlers.find(|handler| self.is_our_handler(*handler))?, "command")
    }

    /// Returns the hook and the command of each of our handlers.
    pub(super) fn all_our_commands(&self) -> Vec<(String, String)> {
        self.commands_of_kind(CommandKind::Ours)
    }

    /// Returns the hook and the command of each of the user's handlers that runs our hook.
    pub(super) fn wrapping_commands(&self) -> Vec<(String, String)> {
        self.commands_of_kind(CommandKind::Wrapper)
    }

    fn commands_of_kind(&self, kind: CommandKind) -> Vec<(String, String)> {
        let mut commands = Vec::new();
        for hook in
            self.root_json_value().and_then(|root| root.member("hooks")).iter().flat_map(|hooks| hooks.members())
        {
            let handlers = hook.value.elements().flat_map(|group| array_elements(group, "hooks"));
            let found = handlers.filter(|handler| self.classify_handler(*handler) == kind);
            commands.extend(
                found.filter_map(|handler| Some((hook.name.to_owned(), read_text_member(handler, "command")?))),
            );
        }
        commands
    }

    /// Returns whether only a command of the user's runs our hook for every event of `hook`.
    pub(super) fn is_wrapped_by_user_command(&self, hook: &str) -> bool {
        let Some(hooks) = self.root_json_value().and_then(|root| root.member("hooks")) else { return false };
        let matches_all =
            |group: &Value<'_>| read_text_member(*group, "matcher").is_none_or(|text| matches!(&*text, "" | "*"));
        let mut handlers =
            array_elements(hooks, hook).filter(matches_all).flat_map(|group| array_elements(group, "hooks"));
        handlers.any(|handler| self.classify_handler(handler) == CommandKind::Wrapper)
            && self.handler_command(hook).is_none()
    }

    /// Returns the setting that turns all hooks off, if the file has one.
    pub(super) fn setting_that_disables_hooks(&self) -> Option<&'static str> {
        let root = self.root_json_value()?;
        let is = |value: Option<Value<'_>>, kind| value.is_some_and(|value| value.kind == kind);
        let enabled = root.member("hooksConfig").and_then(|config| config.member("enabled"));
        let disabled = is(root.member("disableAllHooks"), Kind::True).then_some("disableAllHooks");
        disabled.or(is(enabled, Kind::False).then_some("hooksConfig.enabled"))
    }

    fn classify_handler(&self, handler: Value<'_>) -> CommandKind {
        CommandKind::classify(&read_text_member(handler, "command").unwrap_or_default(), self.agent, self.program)
    }

    fn is_our_handler(&self, handler: Value<'_>) -> bool {
        self.classify_handler(handler) == CommandKind::Ours
    }

    /// Makes `handler`, which is JSON, our handler of `hook`. It takes the place of an existing or a removed one.
    pub(super) fn set_handler(&mut self, hook: &str, handler: &str) -> Result<(), String> {
        let root = self.root_json_value().ok_or("it is not valid JSON")?;
        let group = format!(r#"{{ "hooks": [{handler}] }}"#);
        let edits = match root.member("hooks").map(|hooks| (hooks, hooks.member(hook))) {
            None => self.edits_for_appending_item(root, &format!("\"hooks\": {{\n  \"{hook}\": [{group}]\n}}"), 1),
            Some((hooks, None)) => self.edits_for_appending_item(hooks, &format!(r#""{hook}": [{group}]"#), 2),
            Some((_, Some(groups))) if groups.kind == Kind::Array => {
                let handlers = || groups.elements().flat_map(|group| array_elements(group, "hooks"));
                let ours = handlers().find(|handler| self.is_our_handler(*handler));
                if let Some(place) = ours.or_else(|| handlers().find(|handler| handler.text == VACANT_HANDLER)) {
                    vec![(place.range(), handler.to_owned())]
                } else if let Some(place) = groups.elements().find(|group| group.text == VACANT_GROUP) {
                    vec![(place.range(), group)]
                } else {
                    self.edits_for_appending_item(groups, &group, 3)
                }
            }
            Some(_) => return Err(format!("hooks.{hook} must be an array")),
        };
        edits.into_iter().for_each(|(range, text)| self.json.replace_keeping_comments(range, &text));
        Ok(())
    }

    /// Returns the edits that add `item` to a container whose items are `depth` levels deep, the last in the text
    /// first. The item follows the comments at the container's end, so that they stay beside what they describe.
    fn edits_for_appending_item(&self, container: Value<'_>, item: &str, depth: usize) -> Vec<(Range<usize>, String)> {
        let line = |depth| format!("{}{}", self.json.line_ending(), "  ".repeat(depth));
        let item = format!("\n{item}").replace('\n', &line(depth));
        let Some(last) = item_ranges(container).pop() else {
            return vec![(range_inside_brackets(container), item + &line(depth - 1))];
        };
        let end = self.json.end_of_last_comment(last.end..range_inside_brackets(container).end);
        vec![(end..end, item), (last.end..last.end, ",".to_owned())]
    }

    /// Removes our handlers of the hooks that are `unwanted`, with the containers that held nothing else.
    pub(super) fn remove_our_handlers(&mut self, unwanted: impl Fn(&str) -> bool) {
        while let Some((range, replacement)) = self.next_handler_removal_edit(&unwanted) {
            self.json.replace_keeping_comments(range, replacement);
        }
    }

    fn next_handler_removal_edit(&self, unwanted: impl Fn(&str) -> bool) -> Option<(Range<usize>, &'static str)> {
        let root = self.root_json_value()?;
        let hooks = root.member("hooks")?;
        let (groups, group, handler) = hooks.members().filter(|hook| unwanted(hook.name)).find_map(|hook| {
            hook.value.elements().find_map(|group| {
                Some((hook.value, group, array_elements(group, "hooks").find(|handler| self.is_our_handler(*handler))?))
            })
        })?;

        let enclosing = [group.member("hooks")?, groups, hooks];
        let container = enclosing.into_iter().find(|container| item_ranges(*container).len() > 1).unwrap_or(root);
        let items = item_ranges(container);
        let index = items.iter().position(|item| item.contains(&handler.start))?;

        if self.agent == CodingAgent::Codex && index + 1 < items.len() {
            if container.start == groups.start {
                return Some((group.range(), VACANT_GROUP));
            }
            if container.start > groups.start {
                return Some((handler.range(), VACANT_HANDLER));
            }
        }

        let range = match (index.checked_sub(1), items.get(1)) {
            (Some(previous), _) => items[previous].end..items[index].end,
            (None, Some(next)) => items[0].start..next.start,
            (None, None) => range_inside_brackets(container),
        };
        Some((range, ""))
    }
}

/// Returns the byte ranges of an object's members or an array's elements.
fn item_ranges(container: Value<'_>) -> Vec<Range<usize>> {
    container.members().map(|member| member.range()).chain(container.elements().map(|item| item.range())).collect()
}

fn range_inside_brackets(container: Value<'_>) -> Range<usize> {
    container.start + 1..container.range().end - 1
}
