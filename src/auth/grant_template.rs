//! Inserts the values of claims into a rule's grants, in place of `{claim}`.
//!
//! An inserted value is written as `{"exact": text}` or `{"prefix": text}`, so a `*` in it is never a wildcard. A claim
//! with several values gives a list of alternatives. An entry is dropped as a whole if one of its rules has no value
//! left, because dropping only that rule would widen the entry.
//!
//! A claim that is missing, empty or contains a control character gives no alternative. An `exact` or `prefix` value
//! without a placeholder is wholly literal. Placeholders in keys, `capture`, `severity` or `epoch` are errors. In
//! `default-grants` and named tokens, braces are literal, and the relay warns if they look like a placeholder.

use std::borrow::Cow;

use super::claims::array_elements_or_single_value;
use crate::ops::auth_settings::find_claim_placeholders;
use crate::wire::json::{self, Kind, ObjectWriter, Value};

/// The most alternatives that one string can give. A token that exceeds it is refused.
const ALTERNATIVES_MAX: usize = 1024;
const BRACE_RULE: &str = "write {NAME} without spaces to insert a claim, and {{ or }} for a brace";

/// Returns the values of the claim with the given name.
pub(super) type ClaimValues<'a> = dyn Fn(&str) -> Vec<Cow<'a, str>> + 'a;

/// The JSON text of a value, or `None` if it needs a claim that has no value.
type Expansion = Result<Option<Vec<u8>>, String>;

/// Returns the grants with the claims inserted. Anything malformed is copied, for the parser of grants to report.
pub(super) fn insert_claims_into_grants(grants: &str, claims: &ClaimValues<'_>) -> Result<String, String> {
    let root = json::scan(grants.as_bytes()).map_err(|error| error.to_string())?.root;
    let expanded = map_object_members(root, |name, grant| {
        let entry = |entry| match name {
            "read" => map_object_members(entry, |key, value| {
                if key == "filter" { expand_filter(value, claims) } else { copy_verbatim(value) }
            }),
            _ => expand_filter(entry, claims),
        };
        Ok(Some(match (name, grant.kind) {
            ("tenant", Kind::String | Kind::Array) => json::array(expand_tenants(grant, claims)?),
            (_, Kind::Array) => {
                json::array(grant.elements().map(entry).collect::<Result<Vec<_>, _>>()?.into_iter().flatten())
            }
            _ => grant.text.into(),
        }))
    })?;
    Ok(String::from_utf8_lossy(&expanded.unwrap_or_default()).into_owned())
}

fn copy_verbatim(value: Value<'_>) -> Expansion {
    Ok(Some(value.text.into()))
}

fn map_object_members<'v>(object: Value<'v>, map: impl Fn(&str, Value<'v>) -> Expansion) -> Expansion {
    if object.kind != Kind::Object {
        return copy_verbatim(object);
    }
    let mut mapped = ObjectWriter::default();
    for member in object.members() {
        let name = json::unescape(member.name).map_err(|_| "a key contains invalid Unicode")?;
        let Some(value) = map(&name, member.value)? else { return Ok(None) };
        mapped.raw(&name, &value);
    }
    Ok(Some(mapped.finish()))
}

fn expand_filter(filter: Value<'_>, claims: &ClaimValues<'_>) -> Expansion {
    map_object_members(filter, |attribute, rule| {
        if array_elements_or_single_value(rule).all(|item| FilterTemplate::parse(item).is_none()) {
            return copy_verbatim(rule);
        }
        if matches!(attribute, "epoch" | "severity" | "capture") {
            return Err(format!("a claim cannot be inserted into {attribute}"));
        }
        let mut any = Vec::new();
        for item in array_elements_or_single_value(rule) {
            match FilterTemplate::parse(item) {
                Some(template) => any.extend(template.expand(claims)?),
                None => any.push(item.text.into()),
            }
        }
        Ok((!any.is_empty()).then(|| json::array(any)))
    })
}

/// A filter's value that contains placeholders or escaped braces.
struct FilterTemplate<'a> {
    /// `exact` or `prefix` if the value is an object, in which `*` is literal.
    form: Option<&'a str>,
    text: Cow<'a, str>,
}

impl<'a> FilterTemplate<'a> {
    fn parse(value: Value<'a>) -> Option<Self> {
        if let Some(text) = value.string() {
            return text.contains(['{', '}']).then_some(Self { form: None, text });
        }
        let mut members = value.members();
        let only = members.next().filter(|only| matches!(only.name, "exact" | "prefix") && members.next().is_none())?;
        let text = only.value.string().filter(|text| find_claim_placeholders(text).next().is_some())?;
        Some(Self { form: Some(only.name), text })
    }

    /// Returns the alternatives as JSON values.
    fn expand(&self, claims: &ClaimValues<'_>) -> Result<Vec<Vec<u8>>, String> {
        let (form, text) = match (self.form, self.text.strip_suffix('*')) {
            (Some(form), _) => (form, &*self.text),
            (None, Some(start)) => ("prefix", start),
            (None, None) => ("exact", &*self.text),
        };
        if self.form.is_none() && text.contains('*') {
            return Err("the wildcard \"*\" is allowed only at the end of a value".to_owned());
        }
        let literal = |text: &String| {
            let mut literal = ObjectWriter::default();
            literal.string(form, text);
            literal.finish()
        };
        Ok(fill_placeholders(text, claims)?.iter().map(literal).collect())
    }
}

/// Expands a tenant's name, or each name in an array, into JSON values.
fn expand_tenants(list: Value<'_>, claims: &ClaimValues<'_>) -> Result<Vec<Vec<u8>>, String> {
    let mut any = Vec::new();
    for item in array_elements_or_single_value(list) {
        match item.string().filter(|text| text.contains(['{', '}'])) {
            Some(template) => any.extend(fill_placeholders(&template, claims)?.iter().map(|name| json::quoted(name))),
            None => any.push(item.text.into()),
        }
    }
    Ok(any)
}

/// Returns the text for each combination of the values of the claims that a template names.
fn fill_placeholders(mut template: &str, claims: &ClaimValues<'_>) -> Result<Vec<String>, String> {
    let mut texts = vec![String::new()];
    while !template.is_empty() {
        let (values, rest) = match template.find(['{', '}']) {
            Some(0) if template.starts_with("{{") || template.starts_with("}}") => {
                (vec![Cow::Borrowed(&template[..1])], &template[2..])
            }
            Some(0) => {
                let placeholder = template.strip_prefix('{').and_then(|rest| rest.split_once('}'));
                let is_name = |name: &str| !name.is_empty() && !name.contains('{') && name.trim() == name;
                let (name, rest) = placeholder.filter(|(name, _)| is_name(name)).ok_or(BRACE_RULE)?;
                let mut values: Vec<Cow<'_, str>> = claims(name);
                values.retain(|value| !value.contains(char::is_control));
                (values, rest)
            }
            brace => {
                let (literal, rest) = template.split_at(brace.unwrap_or(template.len()));
                (vec![Cow::Borrowed(literal)], rest)
            }
        };

        if texts.len() * values.len() > ALTERNATIVES_MAX {
            return Err(format!("the inserted claims give more than {ALTERNATIVES_MAX} values"));
        }
        texts = texts.iter().flat_map(|start| values.iter().map(move |value| format!("{start}{value}"))).collect();
        template = rest;
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_with_test_claims(grants: &str) -> Result<String, String> {
        insert_claims_into_grants(grants, &|name| match name {
            "sub" => vec!["a*\"{x}".into()],
            "groups" => vec!["g".into(), "h".into(), "\0".into()],
            "many" => vec!["m".into(); 40],
            _ => Vec::new(),
        })
    }

    #[test]
    fn values_are_inserted_as_literal_text() {
        for (grants, expected) in [
            (r#"{"publish":[{"session":"{sub}/*"}]}"#, r#"{"publish":[{"session":[{"prefix":"a*\"{x}/"}]}]}"#),
            (r#"{"command":[{"agent":"{{{sub}}}"}]}"#, r#"{"command":[{"agent":[{"exact":"{a*\"{x}}"}]}]}"#),
            (r#"{"tenant":"t-{groups}","read":true}"#, r#"{"tenant":["t-g","t-h"],"read":true}"#),
            (r#"{"read":[{"filter":{"session":["s*","{no}*"]}}]}"#, r#"{"read":[{"filter":{"session":["s*"]}}]}"#),
            (
                r#"{"erase":[{"session":{"exact":"*{groups}"}}]}"#,
                r#"{"erase":[{"session":[{"exact":"*g"},{"exact":"*h"}]}]}"#,
            ),
            (r#"{"tenant":["fixed","{groups}"]}"#, r#"{"tenant":["fixed","g","h"]}"#),
        ] {
            assert_eq!(expand_with_test_claims(grants).unwrap(), expected);
        }
    }

    #[test]
    fn values_that_are_not_templates_are_copied_unchanged() {
        for grants in [
            r#"{"publish":[{"session":"s*","severity":"info"}]}"#,
            r#"{"publish":[{"session":{"exact":"{"}}]}"#,
            r#"{"publish":[{"session":{"other":"{sub}"}}]}"#,
            r#"{"publish":[{"session":{"exact":"{sub}","prefix":"s"}}]}"#,
            r#"{"publish":[7]}"#,
            r#"{"read":[{"other":{"session":"{sub}"}}]}"#,
        ] {
            assert_eq!(expand_with_test_claims(grants).unwrap(), grants);
        }
    }

    #[test]
    fn a_claim_cannot_be_inserted_into_an_attribute_that_is_not_text() {
        for attribute in ["epoch", "severity", "capture"] {
            let error = expand_with_test_claims(&format!(r#"{{"publish":[{{"{attribute}":"{{sub}}"}}]}}"#));
            assert_eq!(error, Err(format!("a claim cannot be inserted into {attribute}")));
        }
    }

    #[test]
    fn a_missing_claim_removes_the_whole_entry() {
        let grants = r#"{"read":[{"capture":"none","filter":{"agent":"a","session":"{no}*"}}],"tenant":"{no}"}"#;
        assert_eq!(expand_with_test_claims(grants).unwrap(), r#"{"read":[],"tenant":[]}"#);
    }

    #[test]
    fn malformed_and_oversized_templates_are_errors() {
        for session in ["{sub", "sub}", "{}", "{a{b}", "{ sub }", "*{sub}", "{many}{many}"] {
            assert!(
                expand_with_test_claims(&format!(r#"{{"publish":[{{"session":"{session}"}}]}}"#)).is_err(),
                "{session}"
            );
        }
    }
}
