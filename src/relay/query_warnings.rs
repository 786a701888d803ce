//! Explains the parameters of a read request that probably do not do what the client meant (protocol §4).
//!
//! The members of a `subscribe` frame count as its parameters.
//!
//! Clients rely on a result for such requests, so they are not refused. The texts never quote the request.
//! Parameters that resemble none of the relay's, such as a proxy's, get no warning.

use crate::relay::event::Capture;
use crate::wire::json::{self, ObjectWriter, Value};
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
    /// The `subscribe` frame of `/socket`
    Subscribe,
}

const STREAM: &[ReadRoute] = &[ReadRoute::Stream];
const LIST: &[ReadRoute] = &[ReadRoute::List];
const SUBSCRIPTIONS: &[ReadRoute] = &[ReadRoute::Stream, ReadRoute::Subscribe];
const ALL: &[ReadRoute] = &[ReadRoute::Stream, ReadRoute::List, ReadRoute::Subscribe];

/// Each name, the routes that take it as a parameter, and whether it is a key of `filter`.
const NAMES: [(&str, &[ReadRoute], bool); 21] = [
    ("filter", ALL, false),
    ("capture", ALL, true),
    ("cursor", SUBSCRIPTIONS, false),
    ("from", SUBSCRIPTIONS, false),
    ("live", STREAM, false),
    ("limit", LIST, false),
    ("before", LIST, false),
    ("since", LIST, false),
    ("until", LIST, false),
    ("session", LIST, true),
    ("prefix", ALL, false),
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
const PREFIX_WITH_STAR: u32 = UNKNOWN_LIVE << 1;
const VALUE_WARNINGS: [(u32, &str); 3] = [
    (UNKNOWN_CAPTURE, "capture: an unknown level means none; write none, metadata, redacted or full, in lower case"),
    (UNKNOWN_LIVE, "live: the value is ignored; write live=0 to end the stream after the replay"),
    (PREFIX_WITH_STAR, "prefix: a * matches only itself; write the prefix without it"),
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
            ("capture" | "live" | "prefix", _) if target.first_query_value_lossy(&name).as_ref() != Some(&value) => 0,
            ("capture", level) => Self::for_capture_level(level).0,
            ("live", value) if route == ReadRoute::Stream && !matches!(value, "0" | "1" | "true") => UNKNOWN_LIVE,
            ("prefix", prefix) if prefix.ends_with('*') => PREFIX_WITH_STAR,
            (name, _) => ignored_name_bit(name, route),
        });

        Self(bits.fold(0, |all, bit| all | bit))
    }

    /// Checks a `subscribe` frame. `capture_level` is the level that it asks for, if any.
    pub(super) fn for_subscribe_frame(frame: Value<'_>, capture_level: Option<&str>) -> Self {
        let mut bits = capture_level.map_or(0, |level| Self::for_capture_level(level).0);

        for member in frame.members().take(PARAMETERS_MAX) {
            let Ok(name) = json::unescape(member.name) else { continue };
            bits |= match (&*name, member.value.text) {
                ("id", _) | ("live", "true" | "1") | (_, "null" | r#""""#) => 0,
                ("prefix", _) if member.value.string().is_some_and(|prefix| prefix.ends_with('*')) => PREFIX_WITH_STAR,
                // A second `type` with another value was meant for the filter.
                ("type", _) if member.value.string().as_deref() == Some("subscribe") => 0,
                (name, _) => ignored_name_bit(name, ReadRoute::Subscribe),
            };
        }

        Self(bits)
    }

    fn for_capture_level(level: &str) -> Self {
        Self(if level.parse::<Capture>().is_ok() { 0 } else { UNKNOWN_CAPTURE })
    }

    /// Returns one line of text for each warning.
    pub(super) fn texts(self, route: ReadRoute) -> Vec<String> {
        let ignored = NAMES.iter().enumerate().filter(|(index, _)| self.0 & (1 << index) != 0);
        let ignored = ignored.map(|(_, &(name, routes, is_filter_key))| {
            let value = if name == "epoch" { "NUMBER" } else { r#""VALUE""# };
            let is_misspelled = routes.contains(&route);

            match route {
                ReadRoute::Subscribe if is_misspelled => {
                    format!(r#"{name}: a misspelled member is ignored; write "{name}""#)
                }
                ReadRoute::Subscribe if is_filter_key => {
                    format!(r#"{name}: the member is ignored; write "filter":{{"{name}":{value}}}"#)
                }
                _ if is_misspelled => format!("{name}: a misspelled parameter is ignored; write {name}=VALUE"),
                _ if is_filter_key => {
                    format!(r#"{name}: the parameter is ignored; write filter={{"{name}":{value}}}, URL-encoded"#)
                }
                _ if routes == LIST => {
                    format!("{name}: the parameter is ignored; only /history and /questions take it")
                }
                _ => format!("{name}: the parameter is ignored; only /stream takes it"),
            }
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

/// Returns the bit of the entry of [`NAMES`] that `name` resembles, or 0 if there is none or the route takes `name`.
fn ignored_name_bit(name: &str, route: ReadRoute) -> u32 {
    if NAMES.iter().any(|(known, routes, _)| *known == name && routes.contains(&route)) {
        return 0;
    }
    NAMES.iter().position(|(known, ..)| resembles(name, known)).map_or(0, |index| 1 << index)
}

/// Returns whether `name` is `known`, apart from its case, a common prefix or suffix, or one typing error.
fn resembles(name: &str, known: &str) -> bool {
    let name =
        ["filter[", "filter.", "event_", "event"].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
    if name.len().abs_diff(known.len()) > "_ids".len() {
        return false;
    }

    let name = name.to_ascii_lowercase();
    let has_known_stem =
        matches!(name.strip_prefix(known), Some("" | "s" | "id" | "ids" | "_id" | "_ids" | "[]" | "]"));
    has_known_stem || (known.len() >= 4 && strsim::osa_distance(&name, known) == 1)
}
