//! Formats log lines as text or JSON.
//!
//! A JSON line has `time`, `level`, `target`, `message` and the event's fields.

use std::fmt;
use std::sync::OnceLock;
use std::time::SystemTime;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::wire::json::ObjectWriter;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// Describes the valid names, for error messages.
    pub(crate) const ACCEPTED: &'static str = "text or json";

    /// Parses a format's name, ignoring case.
    #[must_use]
    pub(crate) fn parse(word: &str) -> Option<Self> {
        match word.to_ascii_lowercase().as_str() {
            "text" => Some(Self::Text),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// Set when logging starts.
pub(super) static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// Formats a message that does not come from `tracing`, with a final line feed.
pub(super) fn format_line(level: Level, message: &str) -> String {
    match FORMAT.get() {
        Some(LogFormat::Json) => {
            let mut object = begin_json_line(level.as_str(), "aep_relay");
            object.string("message", message);
            finish_json_line(object)
        }
        _ => format!("{message}\n"),
    }
}

fn begin_json_line(level: &str, target: &str) -> ObjectWriter {
    let mut object = ObjectWriter::with_capacity(256);
    object.string("time", &humantime::format_rfc3339_micros(SystemTime::now()).to_string());
    object.string("level", level);
    object.string("target", target);
    object
}

fn finish_json_line(object: ObjectWriter) -> String {
    String::from_utf8_lossy(&object.finish()).into_owned() + "\n"
}

/// Writes events as JSON.
#[derive(Debug)]
pub(super) struct JsonFormatter;

impl<S, N> FormatEvent<S, N> for JsonFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut members = JsonFields(begin_json_line(event.metadata().level().as_str(), event.metadata().target()));
        event.record(&mut members);
        writer.write_str(&finish_json_line(members.0))
    }
}

struct JsonFields(ObjectWriter);

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.string(field.name(), &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.string(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.number(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.raw(field.name(), value.to_string().as_bytes());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.raw(field.name(), if value { b"true" } else { b"false" });
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::wire::json;

    #[derive(Clone, Default)]
    struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_log_event_is_one_json_object_whatever_its_fields_contain() {
        let written = CapturedOutput::default();
        let writer = written.clone();
        let subscriber =
            tracing_subscriber::fmt().event_format(JsonFormatter).with_writer(move || writer.clone()).finish();
        tracing::subscriber::with_default(subscriber, || {
            let none = None::<&str>;
            let agent = "a \"b\"\n\u{1b}[31m";
            tracing::info!(agent, none, bytes = 7usize, left = -1, full = true, peer = %"::1", "it is {}", "cut");
        });
        let line = String::from_utf8(written.0.lock().unwrap().clone()).unwrap();
        assert_eq!(line.matches('\n').count(), 1, "{line}");
        let object = json::scan(line.trim_end().as_bytes()).unwrap().root;
        let member = |name: &str| object.member(name).map(|value| value.text.to_owned()).unwrap_or_default();
        assert_eq!(member("message"), r#""it is cut""#);
        assert_eq!(object.member("agent").unwrap().string().unwrap(), "a \"b\"\n\u{1b}[31m");
        assert_eq!([member("none"), member("bytes"), member("left"), member("full")], ["", "7", "-1", "true"]);
        assert_eq!([member("peer"), member("level")], [r#""::1""#, r#""INFO""#]);
        assert!(member("time").ends_with("Z\"") && member("target").contains("format"), "{line}");
    }
}
