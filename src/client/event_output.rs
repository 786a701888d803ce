//! Prints events as coloured summaries or as JSON lines.
//!
//! The symbols and wording match the watch page.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use super::event_attributes::{EventAttributes, attribute_text};
use super::terminal_escaping::{escape_question_text, escape_unprintable};
use crate::wire::json::{Kind, Value, compact, has_line_break, unescape};
use crate::wire::rfc3339;

/// Each severity's name, symbol and ANSI colour.
const SEVERITIES: [(&str, &str, &str); 6] = [
    ("debug", "·", "2"),
    ("info", "•", "36"),
    ("notice", "◆", "34"),
    ("warning", "▲", "33"),
    ("error", "✕", "31"),
    ("critical", "‼", "1;31"),
];

/// The members of `data` that a summary shows, most informative first. Each row has alternative paths and a format, in
/// which `{ms}` is a duration. `ARGS` stands for `args` and `args_redacted`, whose members each tool defines.
const SUMMARY_MEMBERS: &[(&str, &str)] = &[
    ("tool.name|client.name|agent_type|task.title|artifact.name|key|gen_ai.evaluation.name|name", "{}"),
    ("ARGS.command|ARGS.cmd|ARGS.file_path|ARGS.pattern|ARGS.path|ARGS.url|ARGS.query|ARGS", "{}"),
    ("prompt|message|summary|query|comment|label|cwd|text|content|title", "{}"),
    ("error.message|error.type|detail|guardrail.explanation|gen_ai.evaluation.explanation", "{}"),
    ("guardrail.verdict", "{}"),
    ("answer.option", "answer: {}"),
    ("answer.text", "{}"),
    ("rule|reason", "{}"),
    ("resolution|status|state|phase", "{}"),
    ("role|scope", "{}"),
    ("trigger|by", "by {}"),
    ("gen_ai.request.model|gen_ai.evaluation.score.label", "{}"),
    ("percent", "{} %"),
    ("count", "{} found"),
    ("duration_ms", "{ms}"),
    ("after_ms", "after {ms}"),
    ("gen_ai.usage.output_tokens", "{} tokens"),
    ("cost.total", "cost {}"),
];

/// The maximum number of members in a summary.
const SUMMARY_PARTS_MAX: usize = 4;
const CHARS_MAX: usize = 300;

const QUESTION: &str = "attention.requested";
/// The indentation of the lines below a question, which is the width of the time.
const QUESTION_INDENT: usize = 9;

/// How events are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    /// One line of JSON per event.
    Json,
    /// A text summary.
    Readable { is_colored: bool },
}

impl OutputFormat {
    /// Chooses text if standard output is a terminal, unless `json` is set.
    pub(crate) fn for_stdout(json: bool, colorless: bool) -> Self {
        if json || !io::stdout().is_terminal() { Self::Json } else { Self::Readable { is_colored: !colorless } }
    }

    pub(crate) fn print_event(self, out: &mut dyn Write, text: &str, attrs: &EventAttributes<'_>) -> io::Result<()> {
        let Self::Readable { is_colored } = self else { return print_json_line(out, text) };
        let severity = SEVERITIES.iter().find(|(name, ..)| *name == attrs.severity).unwrap_or(&SEVERITIES[1]);
        let (_, sign, color) = severity;
        let paint = |color: &str, text: &str| {
            if is_colored { format!("\u{1b}[{color}m{text}\u{1b}[0m") } else { text.to_owned() }
        };
        let [agent, kind, session] = [&attrs.agent, &attrs.kind, &attrs.session].map(|text| escape_unprintable(text));
        let what = paint(color, &format!("{sign} {kind:<22}"));
        let line =
            format!("{} {agent:<10} {what} {}", paint("2", &format_time_of_day(attrs)), summarize_payload(attrs));
        writeln!(out, "{}  {}", line.trim_end(), paint("2", &session))?;
        if attrs.kind != QUESTION {
            return Ok(());
        }
        writeln!(out, "{:QUESTION_INDENT$}question id: {}", "", escape_unprintable(&attrs.id))?;
        print_question_details(out, attrs, QUESTION_INDENT)
    }
}

/// Prints a JSON value on one line.
pub(crate) fn print_json_line(out: &mut dyn Write, text: &str) -> io::Result<()> {
    if !has_line_break(text.as_bytes()) {
        return out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n"));
    }
    let mut line = Vec::with_capacity(text.len());
    compact(text.as_bytes(), &mut line);
    line.push(b'\n');
    out.write_all(&line)
}

/// Prints what is needed to answer a question with `send`: its context, and its options or form fields.
pub(crate) fn print_question_details(
    out: &mut dyn Write,
    attrs: &EventAttributes<'_>,
    indent: usize,
) -> io::Result<()> {
    let mut line = |text: String| writeln!(out, "{:indent$}{}", "", escape_question_text(&text));
    let Some(data) = attrs.data else { return Ok(()) };
    if let Some(context) = data.non_null_member("context") {
        line(format!("context: {}", context.text))?;
    }
    for option in array_elements(data, "options") {
        line(format!("option {}", format_labelled_item(option)))?;
    }
    for field in array_elements(data, "fields") {
        let kind = field.member("type").map(attribute_text).unwrap_or_default();
        let is_set = |flag: &&str| field.member(flag).is_some_and(|value| value.text == "true");
        let traits: Vec<&str> = [&*kind].into_iter().chain(["required", "multi"].into_iter().filter(is_set)).collect();
        line(format!("field {} ({})", format_labelled_item(field), traits.join(", ")))?;
        for choice in array_elements(field, "choices") {
            line(format!("  choice {}", format_labelled_item(choice)))?;
        }
    }
    Ok(())
}

fn array_elements<'a>(object: Value<'a>, name: &str) -> impl Iterator<Item = Value<'a>> + use<'a> {
    object.member(name).into_iter().flat_map(|list| list.elements())
}

/// Formats an option, field or choice as `id: label`, or as JSON if it has another shape.
fn format_labelled_item(item: Value<'_>) -> String {
    match [item.member("id").and_then(Value::string), item.member("label").and_then(Value::string_lossy)] {
        [Some(id), Some(label)] => format!("{id}: {label}"),
        _ => item.text.to_owned(),
    }
}

/// Returns the event's time of day as it is written, or else in UTC. Returns dashes if the event has no readable time.
fn format_time_of_day(attrs: &EventAttributes<'_>) -> String {
    let fits = |(at, byte): (usize, u8)| if at % 3 == 2 { byte == b':' } else { byte.is_ascii_digit() };
    let clock_in = |time: &str| time.get(11..19).filter(|clock| clock.bytes().enumerate().all(fits)).map(str::to_owned);
    let in_utc = || clock_in(&rfc3339::format_unix_ms(attrs.time_ms()?)?);
    clock_in(&attrs.time).or_else(in_utc).unwrap_or_else(|| "--:--:--".to_owned())
}

/// Summarizes an event's payload. A question is never shortened, because the reader may approve what it says.
pub(crate) fn summarize_payload(attrs: &EventAttributes<'_>) -> String {
    let data =
        attrs.data.filter(|data| data.text != "null" && (data.kind != Kind::Object || data.members().next().is_some()));

    let mut parts: Vec<String> = Vec::new();
    for (paths, wording) in SUMMARY_MEMBERS {
        let found = |path: &str| match path.strip_prefix("ARGS") {
            Some(rest) => {
                let arguments = data?.member("args").or_else(|| data?.member("args_redacted"))?;
                rest.strip_prefix('.').map_or(Some(arguments), |name| arguments.non_null_member(name))
            }
            None => member_at_path(data?, path).filter(|value| matches!(value.kind, Kind::String | Kind::Number)),
        };
        let Some(value) = paths.split('|').find_map(found) else { continue };
        let text = value.string_lossy().unwrap_or_else(|| value.text.into());
        if text.is_empty() || parts.len() == SUMMARY_PARTS_MAX {
            continue;
        }

        let shown = if attrs.kind == QUESTION { Cow::from(&*text) } else { truncate(&text) };
        parts.push(wording.replace("{ms}", &format_duration(text.parse().unwrap_or(0.0))).replace("{}", &shown));
    }

    let words = match data {
        Some(data) if parts.is_empty() => truncate(data.text),
        _ if !parts.is_empty() => parts.join(" · ").into(),
        _ => (&*attrs.about).into(),
    };
    if attrs.kind == QUESTION { escape_question_text(&words) } else { escape_unprintable(&words) }.into_owned()
}

fn truncate(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

/// Finds a member by its dotted path. Member names may contain dots too.
fn member_at_path<'a>(of: Value<'a>, path: &str) -> Option<Value<'a>> {
    of.members().find_map(|member| {
        let name = unescape(member.name).ok()?;
        match path.strip_prefix(&*name)? {
            "" => Some(member.value),
            rest => self::member_at_path(member.value, rest.strip_prefix('.')?),
        }
    })
}

/// Formats milliseconds in a suitable unit.
pub(crate) fn format_duration(ms: f64) -> String {
    let seconds = ms / 1000.0;
    match seconds {
        ..1.0 => format!("{ms:.0} ms"),
        ..10.0 => format!("{seconds:.1} s"),
        ..60.0 => format!("{seconds:.0} s"),
        ..3600.0 => format!("{}:{:02} min", (seconds / 60.0).floor(), (seconds % 60.0).floor()),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_event_line(event: &str, is_colored: bool) -> String {
        let mut out = Vec::new();
        OutputFormat::Readable { is_colored }.print_event(&mut out, event, &EventAttributes::read(event)).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn an_event_is_summarized_on_one_line() {
        let event = |rest: &str| format!(r#"{{"time":"2026-01-01T12:00:02Z","agent":"coder","session":"s1",{rest}}}"#);
        for (rest, expected) in [
            (
                r#""type":"tool.failed","severity":"error","data":{"duration_ms":1240,"tool":{"name":"Bash"},"error":{"message":"no\nroom\u001b[2J"}}"#,
                "12:00:02 coder      ✕ tool.failed            Bash · no\\nroom\\u001b[2J · 1.2 s  s1\n",
            ),
            (
                r#""type":"session.started","data":{"gen_ai.request.model":"m","gen_ai.usage.output_tokens":7}"#,
                "12:00:02 coder      • session.started        m · 7 tokens  s1\n",
            ),
            (
                r#""type":"tool.requested","data":{"tool":{"name":"Bash"},"args":{"description":"d","command":"ls -l"}}"#,
                "12:00:02 coder      • tool.requested         Bash · ls -l  s1\n",
            ),
            (
                r#""type":"tool.requested","data":{"tool":{"name":"Read"},"args_redacted":{"file_path":"~/a.rs"}}"#,
                "12:00:02 coder      • tool.requested         Read · ~/a.rs  s1\n",
            ),
            (
                r#""type":"tool.requested","data":{"tool":{"name":"mcp"},"args":{"n":1}}"#,
                "12:00:02 coder      • tool.requested         mcp · {\"n\":1}  s1\n",
            ),
            (r#""type":"run.started","run":"r1""#, "12:00:02 coder      • run.started            r1  s1\n"),
            (
                r#""type":"state.delta","data":{"x":[1]}"#,
                "12:00:02 coder      • state.delta            {\"x\":[1]}  s1\n",
            ),
        ] {
            assert_eq!(render_event_line(&event(rest), false), expected);
        }

        assert!(render_event_line(&event(r#""type":"x","severity":"warning""#), true).contains("\u{1b}[33m▲ x"));
    }

    #[test]
    #[ignore = "needs test data"]
    fn every_displayed_member_is_in_a_schema() {
        fn schema_defines_path(schema: Value<'_>, path: &str) -> bool {
            schema.member("properties").into_iter().flat_map(|properties| properties.members()).any(|property| {
                let rest = path.strip_prefix(property.name);
                rest == Some("")
                    || rest
                        .and_then(|rest| rest.strip_prefix('.'))
                        .is_some_and(|r| schema_defines_path(property.value, r))
            })
        }

        let directory = crate::require::test_data_path("aep-schemas");
        let read = |entry: io::Result<std::fs::DirEntry>| std::fs::read_to_string(entry.unwrap().path()).ok();
        let schemas: Vec<String> = std::fs::read_dir(directory).unwrap().filter_map(read).collect();
        let is_defined = |path: &str| {
            schemas
                .iter()
                .filter_map(|text| crate::wire::json::value_at(text, 0))
                .any(|schema| schema_defines_path(schema, path))
        };

        let paths =
            SUMMARY_MEMBERS.iter().flat_map(|(paths, _)| paths.split('|')).filter(|path| !path.starts_with("ARGS"));
        let missing: Vec<&str> = paths.chain(["args", "args_redacted"]).filter(|path| !is_defined(path)).collect();
        // These are for `message.*` and vendor types, which have no schema.
        assert_eq!(missing, ["text", "content", "title"]);
    }

    #[test]
    fn json_output_has_one_line_per_event() {
        let mut out = Vec::new();
        for text in ["{\"a\": 1.50}", "{\n  \"a\": 1.50\n}"] {
            OutputFormat::Json.print_event(&mut out, text, &EventAttributes::default()).unwrap();
        }
        assert_eq!(String::from_utf8(out).unwrap(), "{\"a\": 1.50}\n{\"a\":1.50}\n");
    }
}
