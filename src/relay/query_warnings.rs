//! Explains the parameters of a read request that probably do not do what the client meant (protocol §4).
//!
//! Released clients get a result for such requests, so they are not refused. The texts never quote the request.
//! Parameters that resemble none of the relay's, such as a proxy's, get no warning.

use crate::relay::event::Capture;
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;

/// Only this many parameters of a request are checked, which limits the work.
const PARAMETERS_MAX: usize = 32;

/// A group of routes that take the same parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadRoute {
    /// `/stream`
    Stream,
    /// `/history` and `/questions`
    List,
}

const STREAM: &[ReadRoute] = &[ReadRoute::Stream];
const LIST: &[ReadRoute] = &[ReadRoute::List];
const BOTH: &[ReadRoute] = &[ReadRoute::Stream, ReadRoute::List];

/// Each name, the routes that take it as a parameter, and whether it is a key of `filter`.
const NAMES: [(&str, &[ReadRoute], bool); 21] = [
    ("filter", BOTH, false),
    ("capture", BOTH, true),
    ("cursor", STREAM, false),
    ("cursor_events", STREAM, false),
    ("from", STREAM, false),
    ("live", STREAM, false),
    ("limit", LIST, false),
    ("before", LIST, false),
    ("since", LIST, false),
    ("until", LIST, false),
    ("session", LIST, true),
    ("id", &[], true),
    ("type", &[], true),
    ("source", &[], true),
    ("agent", &[], true),
    ("run", &[], true),
    ("step", &[], true),
    ("subject", &[], true),
    ("cause", &[], true),
    ("epoch", &[], true),
    ("severity", &[], true),
];

const UNKNOWN_CAPTURE: u32 = 1 << NAMES.len();
const UNKNOWN_LIVE: u32 = UNKNOWN_CAPTURE << 1;
const VALUE_WARNINGS: [(u32, &str); 2] = [
    (UNKNOWN_CAPTURE, "capture: an unknown level means none; write none, metadata, redacted or full, in lower case"),
    (UNKNOWN_LIVE, "live: the value is ignored; write live=0 to end the stream after the replay"),
];

/// The warnings for one request: a bit for each entry of [`NAMES`] and of [`VALUE_WARNINGS`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QueryWarnings(u32);

impl QueryWarnings {
    pub(super) fn for_query(target: Target<'_>, route: ReadRoute) -> Self {
        let parameters = form_urlencoded::parse(target.query.as_bytes()).take(PARAMETERS_MAX);
        let bits = parameters.map(|(name, value)| match (&*name, &*value) {
            (_, "") => 0,
            // Only the first of repeated parameters counts.
            ("capture" | "live", _) if target.first_query_value_lossy(&name).as_ref() != Some(&value) => 0,
            ("capture", level) => Self::for_capture_level(level).0,
            ("live", value) if route == ReadRoute::Stream && !matches!(value, "0" | "1" | "true") => UNKNOWN_LIVE,
            (name, _) if NAMES.iter().any(|(known, routes, _)| *known == name && routes.contains(&route)) => 0,
            (name, _) => NAMES.iter().position(|(known, ..)| resembles(name, known)).map_or(0, |index| 1 << index),
        });

        Self(bits.fold(0, |all, bit| all | bit))
    }

    pub(super) fn for_capture_level(level: &str) -> Self {
        Self(if level.parse::<Capture>().is_ok() { 0 } else { UNKNOWN_CAPTURE })
    }

    /// Returns one line of text for each warning.
    pub(super) fn texts(self, route: ReadRoute) -> Vec<String> {
        let ignored = NAMES.iter().enumerate().filter(|(index, _)| self.0 & (1 << index) != 0);
        let ignored = ignored.map(|(_, &(name, routes, is_filter_key))| match route {
            _ if routes.contains(&route) => format!("{name}: a misspelled parameter is ignored; write {name}=VALUE"),
            _ if is_filter_key => {
                let value = if name == "epoch" { "NUMBER" } else { r#""VALUE""# };
                format!(r#"{name}: the parameter is ignored; write filter={{"{name}":{value}}}, URL-encoded"#)
            }
            ReadRoute::Stream => format!("{name}: the parameter is ignored; only /history and /questions take it"),
            ReadRoute::List => format!("{name}: the parameter is ignored; only /stream takes it"),
        });

        let values = VALUE_WARNINGS.iter().filter(|(bit, _)| self.0 & bit != 0);
        ignored.chain(values.map(|(_, text)| (*text).to_owned())).collect()
    }

    /// Adds the member `warnings` to a response, if there are any.
    pub(super) fn write_json_member(self, object: &mut ObjectWriter, route: ReadRoute) {
        if self.0 != 0
            && let Ok(texts) = simd_json::to_vec(&self.texts(route))
        {
            object.raw("warnings", &texts);
        }
    }
}

/// Returns whether `name` is `known`, apart from its case, a common prefix or suffix, or one typing error.
fn resembles(name: &str, known: &str) -> bool {
    let name = ["filter[", "filter.", "event_"].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
    if name.len().abs_diff(known.len()) > "_id".len() {
        return false;
    }

    let name = name.to_ascii_lowercase();
    let has_known_stem = matches!(name.strip_prefix(known), Some("" | "s" | "id" | "_id" | "[]" | "]"));
    has_known_stem || (known.len() >= 4 && strsim::osa_distance(&name, known) == 1)
}
