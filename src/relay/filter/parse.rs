//! Parses JSON into a canonical [`Filter`] (docs/reference/protocol-activity.md §8).
//!
//! Parsing stops at the first error, and keeps at most `scalars_max` values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CAPTURES_ALL, Filter, FilterError, NamePatterns, SEVERITIES_ALL, Scalars, StringList, sorted_unique};
use crate::relay::event::{ATTRIBUTES, Attribute, Capture, Severity, is_extension_name, js_coercion};
use crate::wire::json::{self, Kind, Value};

/// Maximum bytes of a filter key quoted in an error.
const QUOTE_BYTES_MAX: usize = 64;

pub(super) const NOT_AN_OBJECT: &str = "filter: must be a JSON object";

const GRANT_WILDCARD_RULE: &str =
    "the wildcard \"*\" is allowed only at the end of a session, as in pay-*, or of a type, as in tool.*";

/// The kind of attribute that a filter key names.
enum FilterKey {
    Type,
    Text(Attribute),
    Epoch,
    Severity,
    Capture,
    Extension,
}

impl FilterKey {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "type" => Self::Type,
            "epoch" => Self::Epoch,
            "severity" => Self::Severity,
            "capture" => Self::Capture,
            "aep" | "time" | "seq" | "traceparent" | "data" => return None,
            other => match Attribute::named(other) {
                Some(attribute) => Self::Text(attribute),
                None => return is_extension_name(other).then_some(Self::Extension),
            },
        })
    }
}

/// A scalar value in a filter.
enum Literal<'a> {
    Text(Cow<'a, str>),
    Integer(i64),
    Boolean(bool),
    /// A number with a fraction or beyond 64 bits, as written.
    Number(&'a str),
    /// In a grant: text in which `*` has no special meaning.
    Exact(Cow<'a, str>),
    /// In a grant: the start of a session name or a type.
    Prefix(Cow<'a, str>),
}

impl Literal<'_> {
    fn text(self) -> Option<Arc<str>> {
        match self {
            Self::Text(text) | Self::Exact(text) => Some(text.into()),
            Self::Integer(_) | Self::Boolean(_) | Self::Number(_) | Self::Prefix(_) => None,
        }
    }

    /// Returns the text to match against an attribute that may hold any scalar under lenient validation.
    fn into_comparison_text(self) -> Arc<str> {
        match self {
            Self::Text(text) | Self::Exact(text) | Self::Prefix(text) => text.into(),
            Self::Integer(integer) => js_coercion::scalar_to_filter_text(&integer.to_string()).into(),
            Self::Boolean(boolean) => js_coercion::scalar_to_filter_text(&boolean.to_string()).into(),
            Self::Number(number) => js_coercion::scalar_to_filter_text(number).into(),
        }
    }
}

/// The remaining and maximum number of scalars in a filter.
struct ScalarBudget {
    left: usize,
    max: usize,
    /// Whether the filter is part of a grant, which has more kinds of value.
    is_grant: bool,
}

impl ScalarBudget {
    fn consume_one(&mut self) -> Result<(), FilterError> {
        self.left = self.left.checked_sub(1).ok_or(FilterError::TooManyScalars { max: self.max })?;
        Ok(())
    }
}

/// The rules parsed so far. `None` means that the key has not occurred.
#[derive(Default)]
struct FilterBuilder {
    severities: Option<u8>,
    captures: Option<u8>,
    epochs: Option<Box<[u64]>>,
    kinds: Option<NamePatterns>,
    /// A grant's rule for `session`. A subscription has that rule in `texts`.
    sessions: Option<NamePatterns>,
    texts: [Option<(Attribute, StringList)>; ATTRIBUTES],
    extensions: BTreeMap<Arc<str>, Scalars>,
}

/// Reads a subscription's filter.
pub(super) fn parse_filter(value: Value<'_>, scalars_max: usize) -> Result<Filter, FilterError> {
    parse_rules(value, ScalarBudget { left: scalars_max, max: scalars_max, is_grant: false }).map(FilterBuilder::finish)
}

/// Reads a grant's filter. Returns its rule for `session`, which may have prefixes, separately from the other rules.
pub(super) fn parse_grant_filter(
    value: Value<'_>,
    scalars_max: usize,
) -> Result<(Option<NamePatterns>, Filter), FilterError> {
    let builder = parse_rules(value, ScalarBudget { left: scalars_max, max: scalars_max, is_grant: true })?;
    Ok((builder.sessions.clone(), builder.finish()))
}

fn parse_rules(value: Value<'_>, mut budget: ScalarBudget) -> Result<FilterBuilder, FilterError> {
    if value.kind != Kind::Object {
        return Err(FilterError::Invalid(NOT_AN_OBJECT.into()));
    }
    let mut builder = FilterBuilder::default();
    for member in value.members() {
        let name = json::unescape(member.name)
            .map_err(|_| FilterError::Invalid("filter: a key contains invalid Unicode (a lone surrogate)".into()))?;
        builder.add(&name, member.value, &mut budget)?;
    }
    Ok(builder)
}

impl FilterBuilder {
    fn add(&mut self, name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<(), FilterError> {
        let key = FilterKey::from_name(name)
            .ok_or_else(|| invalid_key_error(name, "events cannot be filtered by this attribute"))?;

        let repeated = match key {
            FilterKey::Type => self.kinds.replace(parse_type_rule(name, value, budget)?).is_some(),
            FilterKey::Text(Attribute::Session) if budget.is_grant => {
                self.sessions.replace(parse_session_rule(name, value, budget)?).is_some()
            }
            FilterKey::Text(attribute) => {
                let literals = parse_scalar_list(name, value, budget)?.into_iter();
                let any = match attribute {
                    Attribute::Run | Attribute::Step | Attribute::Subject | Attribute::Cause => {
                        literals.map(Literal::into_comparison_text).collect()
                    }
                    _ => literals.filter_map(Literal::text).collect(),
                };
                match self.texts.get_mut(attribute as usize) {
                    Some(slot) => slot.replace((attribute, sorted_unique(any))).is_some(),
                    None => false,
                }
            }
            FilterKey::Epoch => self.epochs.replace(parse_epochs(name, value, budget)?).is_some(),
            FilterKey::Severity if value.kind == Kind::Object => {
                self.severities.replace(parse_severity_range(name, value, budget)?).is_some()
            }
            FilterKey::Severity => {
                self.severities.replace(parse_level_set(name, value, budget, severity_bit)?).is_some()
            }
            FilterKey::Capture => self.captures.replace(parse_level_set(name, value, budget, capture_bit)?).is_some(),
            FilterKey::Extension => {
                self.extensions.insert(name.into(), parse_extension_rule(name, value, budget)?).is_some()
            }
        };

        if repeated { Err(invalid_key_error(name, "repeated key")) } else { Ok(()) }
    }

    fn finish(self) -> Filter {
        let texts: Box<[_]> = self.texts.into_iter().flatten().collect();
        let unsatisfiable = self.severities == Some(0)
            || self.captures == Some(0)
            || self.epochs.as_ref().is_some_and(|any| any.is_empty())
            || self.kinds.as_ref().is_some_and(NamePatterns::is_empty)
            || self.sessions.as_ref().is_some_and(NamePatterns::is_empty)
            || texts.iter().any(|(_, any)| any.is_empty());
        if unsatisfiable {
            return Filter::matching_nothing();
        }
        Filter {
            severities: self.severities.unwrap_or(SEVERITIES_ALL),
            captures: self.captures.unwrap_or(CAPTURES_ALL),
            epochs: self.epochs,
            kinds: self.kinds,
            texts,
            extensions: self.extensions.into_iter().collect(),
            grants: None,
            uniform_grant: Capture::Full,
        }
    }
}

/// Reads a scalar, or a non-empty array of scalars.
fn parse_scalar_list<'a>(
    name: &str,
    value: Value<'a>,
    budget: &mut ScalarBudget,
) -> Result<Vec<Literal<'a>>, FilterError> {
    let mut any = Vec::new();
    if value.kind != Kind::Array {
        any.push(parse_scalar(name, value, budget)?);
        return Ok(any);
    }
    for element in value.elements() {
        any.push(parse_scalar(name, element, budget)?);
    }
    if any.is_empty() { Err(invalid_key_error(name, "an array must not be empty")) } else { Ok(any) }
}

fn parse_scalar<'a>(name: &str, value: Value<'a>, budget: &mut ScalarBudget) -> Result<Literal<'a>, FilterError> {
    budget.consume_one()?;
    Ok(match value.kind {
        Kind::String => {
            let text = js_coercion::unescaped_string(value).unwrap_or_default();
            match text.find('*') {
                Some(at) if budget.is_grant && name == "session" && at + 1 == text.len() => {
                    Literal::Prefix(text.trim_end_matches('*').to_owned().into())
                }
                Some(_) if budget.is_grant && name != "type" => {
                    return Err(invalid_key_error(name, GRANT_WILDCARD_RULE));
                }
                Some(_) if name != "type" => {
                    return Err(invalid_key_error(name, "the wildcard \"*\" is allowed only in a \"type\" filter"));
                }
                _ => Literal::Text(text),
            }
        }
        Kind::Number => {
            js_coercion::parse_whole_number(value.text).map_or(Literal::Number(value.text), Literal::Integer)
        }
        Kind::True => Literal::Boolean(true),
        Kind::False => Literal::Boolean(false),
        Kind::Null => return Err(invalid_key_error(name, "must not be null")),
        Kind::Array => {
            return Err(invalid_key_error(name, "a filter's array of values must not contain another array"));
        }
        Kind::Object if budget.is_grant => parse_exact_or_prefix(name, value)?,
        Kind::Object => {
            return Err(invalid_key_error(name, "must be a string, a number, a boolean, or an array of them"));
        }
    })
}

/// Reads `{"exact": text}` or `{"prefix": text}`, the forms in which a grant holds text that may contain `*`.
fn parse_exact_or_prefix<'a>(name: &str, value: Value<'a>) -> Result<Literal<'a>, FilterError> {
    let mut members = value.members();
    let only = match members.next() {
        Some(first) if members.next().is_none() => Some(first),
        _ => None,
    };
    // Text with a NUL could equal the match key of a number.
    let form = only.and_then(|only| Some((only.name, only.value.string().filter(|text| !text.contains('\0'))?)));
    match form {
        Some(("exact", text)) => Ok(Literal::Exact(text)),
        Some(("prefix", text)) if name == "session" || (name == "type" && text.ends_with('.')) => {
            Ok(Literal::Prefix(text))
        }
        Some(("prefix", _)) => Err(invalid_key_error(name, GRANT_WILDCARD_RULE)),
        _ => Err(invalid_key_error(name, "an object must have one string member, named exact or prefix")),
    }
}

fn parse_session_rule(name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<NamePatterns, FilterError> {
    let mut exact = Vec::new();
    let mut prefixes = Vec::new();
    for literal in parse_scalar_list(name, value, budget)? {
        match literal {
            Literal::Prefix(prefix) => prefixes.push(prefix.into()),
            other => exact.extend(other.text()),
        }
    }
    Ok(NamePatterns::new(exact, prefixes))
}

fn parse_type_rule(name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<NamePatterns, FilterError> {
    let mut exact = Vec::new();
    let mut prefixes = Vec::new();
    for literal in parse_scalar_list(name, value, budget)? {
        match literal {
            Literal::Text(pattern) if pattern.contains('*') => {
                let rule = "a pattern must be a dotted prefix followed by \".*\", such as tool.*";
                let prefix = pattern.strip_suffix('*').filter(|prefix| is_type_prefix(prefix));
                prefixes.push(prefix.ok_or_else(|| invalid_key_error(name, rule))?.into());
            }
            Literal::Prefix(prefix) => prefixes.push(prefix.into()),
            other => exact.extend(other.text()),
        }
    }
    Ok(NamePatterns::new(exact, prefixes))
}

/// `([a-z0-9_-]+\.)+`
fn is_type_prefix(text: &str) -> bool {
    let is_token = |token: &str| {
        !token.is_empty() && token.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
    };
    text.strip_suffix('.').is_some_and(|tokens| tokens.split('.').all(is_token))
}

fn parse_epochs(name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<Box<[u64]>, FilterError> {
    let values = parse_scalar_list(name, value, budget)?.into_iter().filter_map(|literal| match literal {
        Literal::Integer(integer) => u64::try_from(integer).ok(),
        _ => None,
    });
    Ok(sorted_unique(values.collect()))
}

fn parse_extension_rule(name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<Scalars, FilterError> {
    let mut texts = Vec::new();
    let mut integers = Vec::new();
    let mut booleans = Vec::new();
    for literal in parse_scalar_list(name, value, budget)? {
        match literal {
            Literal::Integer(integer) => integers.push(integer),
            Literal::Boolean(boolean) => booleans.push(boolean),
            other => texts.push(other.into_comparison_text()),
        }
    }
    Ok(Scalars { texts: sorted_unique(texts), integers: sorted_unique(integers), booleans: sorted_unique(booleans) })
}

/// Returns the bit set of the levels in a scalar or list. Unknown names are ignored.
fn parse_level_set(
    name: &str,
    value: Value<'_>,
    budget: &mut ScalarBudget,
    bit: fn(&str) -> u8,
) -> Result<u8, FilterError> {
    let texts = parse_scalar_list(name, value, budget)?.into_iter().filter_map(Literal::text);
    Ok(texts.fold(0, |set, text| set | bit(&text)))
}

fn severity_bit(text: &str) -> u8 {
    text.parse::<Severity>().map_or(0, |level| 1 << level as u8)
}

fn capture_bit(text: &str) -> u8 {
    text.parse::<Capture>().map_or(0, |level| 1 << level as u8)
}

/// Parses `{"gte": level}`, `{"lte": level}` or both into a bit set.
fn parse_severity_range(name: &str, value: Value<'_>, budget: &mut ScalarBudget) -> Result<u8, FilterError> {
    let mut gte = None;
    let mut lte = None;
    for member in value.members() {
        budget.consume_one()?;
        let operator = json::unescape(member.name).map_err(|_| {
            invalid_key_error(name, "a filter operator's name contains invalid Unicode (a lone surrogate)")
        })?;
        let bound = match operator.as_ref() {
            "gte" => &mut gte,
            "lte" => &mut lte,
            _ => return Err(invalid_key_error(name, "unknown operator; use \"gte\" or \"lte\"")),
        };

        if member.value.kind != Kind::String {
            return Err(invalid_key_error(
                name,
                "the value of gte or lte must be a severity name, such as \"warning\"",
            ));
        }
        let bit = severity_bit(&js_coercion::unescaped_string(member.value).unwrap_or_default());
        if bit == 0 {
            return Err(invalid_key_error(
                name,
                "the value of gte or lte must be debug, info, notice, warning, error or critical",
            ));
        }

        if bound.replace(bit).is_some() {
            return Err(invalid_key_error(name, "repeated operator"));
        }
    }

    let at_least = gte.map_or(SEVERITIES_ALL, |bit: u8| SEVERITIES_ALL & !(bit - 1));
    let at_most = lte.map_or(SEVERITIES_ALL, |bit: u8| (bit - 1) | bit);
    Ok(at_least & at_most)
}

/// Builds an error that quotes the key, truncated to `QUOTE_BYTES_MAX`.
fn invalid_key_error(name: &str, rule: &str) -> FilterError {
    let shown = name.floor_char_boundary(QUOTE_BYTES_MAX);
    let (name, more) = name.split_at(shown);
    FilterError::Invalid(format!("filter key {name:?}{}: {rule}", if more.is_empty() { "" } else { "…" }))
}
