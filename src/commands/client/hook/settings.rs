//! Adds and removes our handlers in the JSON of an agent's settings. Edits splice the text, so everything else keeps
//! its bytes, and removing the handlers restores the earlier text.

use std::ops::Range;

use super::mapping::text_of;
use super::question::elements;
use crate::wire::json::{Kind, Value, scan, value_at};

/// The text of a settings file. It is always a valid JSON object.
pub(super) struct AgentSettings<'a> {
    text: String,
    /// Recognizes the command of one of our handlers.
    is_ours: &'a dyn Fn(&str) -> bool,
}

impl<'a> AgentSettings<'a> {
    pub(super) fn parse(text: &str, is_ours: &'a dyn Fn(&str) -> bool) -> Result<Self, String> {
        let text = if text.trim().is_empty() { "{}\n" } else { text };
        let root = scan(text.as_bytes()).map_err(|error| format!("it is not valid JSON: {error}"))?.root;
        if root.kind != Kind::Object || root.member("hooks").is_some_and(|hooks| hooks.kind != Kind::Object) {
            return Err("it must be a JSON object, and so must its member \"hooks\"".to_owned());
        }
        Ok(Self { text: text.to_owned(), is_ours })
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    fn root(&self) -> Option<Value<'_>> {
        value_at(&self.text, self.text.len() - self.text.trim_start().len())
    }

    fn is_our_handler(&self, handler: Value<'_>) -> bool {
        text_of(handler, "command").is_some_and(|command| (self.is_ours)(&command))
    }

    /// Makes `handler`, which is JSON, our handler of `hook`. An existing one is replaced in its place, because Codex
    /// remembers which handlers are trusted by their positions.
    pub(super) fn set(&mut self, hook: &str, handler: &str) -> Result<(), String> {
        let root = self.root().ok_or("it is not valid JSON")?;
        let group = format!(r#"{{ "hooks": [{handler}] }}"#);
        let (range, text) = match root.member("hooks").map(|hooks| (hooks, hooks.member(hook))) {
            None => self.append(root, &format!("\"hooks\": {{\n  \"{hook}\": [{group}]\n}}"), 1),
            Some((hooks, None)) => self.append(hooks, &format!(r#""{hook}": [{group}]"#), 2),
            Some((_, Some(groups))) if groups.kind == Kind::Array => {
                let mut handlers = groups.elements().flat_map(|group| elements(group, "hooks"));
                match handlers.find(|handler| self.is_our_handler(*handler)) {
                    Some(ours) => (ours.range(), handler.to_owned()),
                    None => self.append(groups, &group, 3),
                }
            }
            Some(_) => return Err(format!("hooks.{hook} must be an array")),
        };
        self.text.replace_range(range, &text);
        Ok(())
    }

    /// Returns the edit that adds `item` to a container whose items are `depth` levels deep.
    fn append(&self, container: Value<'_>, item: &str, depth: usize) -> (Range<usize>, String) {
        let newline = if self.text.contains("\r\n") { "\r\n" } else { "\n" };
        let line = |depth| format!("{newline}{}", "  ".repeat(depth));
        let item = format!("\n{item}").replace('\n', &line(depth));
        match items(container).last() {
            Some(last) => (last.end..last.end, format!(",{item}")),
            None => (interior(container), item + &line(depth - 1)),
        }
    }

    /// Removes all of our handlers, with the containers that held nothing else.
    pub(super) fn remove(&mut self) {
        while let Some(range) = self.next_removal() {
            self.text.replace_range(range, "");
        }
    }

    fn next_removal(&self) -> Option<Range<usize>> {
        let root = self.root()?;
        let hooks = root.member("hooks")?;
        let (groups, group, handler) = hooks.members().find_map(|hook| {
            hook.value.elements().find_map(|group| {
                Some((hook.value, group, elements(group, "hooks").find(|handler| self.is_our_handler(*handler))?))
            })
        })?;
        let enclosing = [group.member("hooks")?, groups, hooks];
        let container = enclosing.into_iter().find(|container| items(*container).len() > 1).unwrap_or(root);
        let items = items(container);
        let index = items.iter().position(|item| item.contains(&handler.start))?;
        Some(match (index.checked_sub(1), items.get(1)) {
            (Some(previous), _) => items[previous].end..items[index].end,
            (None, Some(next)) => items[0].start..next.start,
            (None, None) => interior(container),
        })
    }
}

/// Returns the byte ranges of an object's members or an array's elements.
fn items(container: Value<'_>) -> Vec<Range<usize>> {
    container.members().map(|member| member.range()).chain(container.elements().map(|item| item.range())).collect()
}

fn interior(container: Value<'_>) -> Range<usize> {
    container.start + 1..container.range().end - 1
}
