//! Finds claims by name, and tests conditions on them.
//!
//! Spaces around the parts of a separated string are ignored. A placeholder such as `{NAME}` is an error in a
//! condition, because conditions insert no claims. `{{NAME}}` is that literal text, and a UUID in braces needs no
//! escaping.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::ops::auth_settings::ClaimCondition;
use crate::wire::json::{self, Kind, Value};

/// The claims of a JWT: a JSON object.
#[derive(Debug, Clone, Copy)]
pub(super) struct JwtClaims<'a>(Value<'a>);

/// A name matches more than one claim.
#[derive(Debug)]
pub(super) struct AmbiguousClaim;

impl<'a> JwtClaims<'a> {
    pub(super) fn parse(payload: &'a [u8]) -> Option<Self> {
        json::scan(payload).ok().map(|document| document.root).filter(|root| root.kind == Kind::Object).map(Self)
    }

    /// Returns the claim with this name. A dot is either part of a member's name, as in a URL, or leads into an object.
    pub(super) fn find(self, name: &str) -> Result<Option<Value<'a>>, AmbiguousClaim> {
        let mut found = None;
        let mut pending = vec![(self.0, name)];
        while let Some((object, name)) = pending.pop() {
            for member in object.members() {
                let Some(rest) = json::unescape(member.name).ok().and_then(|own| name.strip_prefix(&*own)) else {
                    continue;
                };
                if let Some(inner) = rest.strip_prefix('.') {
                    pending.push((member.value, inner));
                } else if rest.is_empty() && found.replace(member.value).is_some() {
                    return Err(AmbiguousClaim);
                }
            }
        }
        Ok(found)
    }

    /// Like [`JwtClaims::find`], but treats `null` as a missing claim.
    pub(super) fn find_non_null(self, name: &str) -> Result<Option<Value<'a>>, AmbiguousClaim> {
        Ok(self.find(name)?.filter(|value| value.kind != Kind::Null))
    }

    /// Returns the non-empty text of a claim, or of the members of an array. A missing or ambiguous claim has none.
    pub(super) fn scalar_values(self, name: &str) -> Vec<Cow<'a, str>> {
        let claim = self.find(name).ok().flatten();
        claim
            .into_iter()
            .flat_map(array_elements_or_single_value)
            .filter_map(scalar_text)
            .filter(|value| !value.is_empty())
            .collect()
    }
}

/// The claims as conditions and placeholders see them: each is a list of values.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClaimLists<'a> {
    pub(super) claims: JwtClaims<'a>,
    pub(super) separators: &'a BTreeMap<String, String>,
}

impl<'a> ClaimLists<'a> {
    /// Returns a claim's non-empty values: the claim itself, the members of an array, the parts of a separated string,
    /// or the roles in an object. A missing or ambiguous claim has none.
    pub(super) fn values_of_claim(self, name: &str) -> Vec<Cow<'a, str>> {
        let Ok(Some(claim)) = self.claims.find(name) else { return Vec::new() };
        let separator = self.separators.get(name);
        let is_scope = matches!(name, "scope" | "scp") && claim.kind != Kind::Array;
        let mut values = Vec::<Cow<'a, str>>::new();
        for item in array_elements_or_single_value(claim) {
            match (scalar_text(item), separator) {
                (Some(text), Some(separator)) => {
                    values.extend(text.split(separator).map(|part| part.trim().to_owned().into()));
                }
                (Some(text), None) if is_scope => values.extend(text.split(' ').map(|word| word.to_owned().into())),
                (Some(text), None) => values.push(text),
                (None, _) => values.extend(role_names(item)),
            }
        }
        values.retain(|value| !value.is_empty());
        values
    }

    /// Returns the first of the conditions that does not hold.
    pub(super) fn first_unmet_condition(self, conditions: &[ClaimCondition]) -> Option<&ClaimCondition> {
        conditions.iter().find(|condition| {
            !self
                .values_of_claim(&condition.claim)
                .iter()
                .any(|value| condition.values.iter().any(|wanted| wanted == value))
        })
    }
}

/// Returns the members of an array, or else the value itself.
pub(super) fn array_elements_or_single_value(value: Value<'_>) -> impl Iterator<Item = Value<'_>> {
    value.elements().chain((value.kind != Kind::Array).then_some(value))
}

/// Returns the keys of an object whose values are objects or `true`.
///
/// Other keys do not name something that the user has: `{"admin":false}` denies a role, and `{"id":7}` is a record.
fn role_names(object: Value<'_>) -> impl Iterator<Item = Cow<'_, str>> {
    let held = object.members().filter(|member| matches!(member.value.kind, Kind::Object | Kind::True));
    held.filter_map(|member| json::unescape(member.name).ok())
}

/// Providers differ in whether they quote numbers and booleans, so all scalars are compared as text.
fn scalar_text(value: Value<'_>) -> Option<Cow<'_, str>> {
    match value.kind {
        Kind::Number | Kind::True | Kind::False => Some(value.text.into()),
        Kind::String | Kind::Null | Kind::Array | Kind::Object => value.string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_come_from_strings_arrays_scopes_and_nested_objects() {
        let payload = br#"{"name":"a b","scope":" a  b","scp":["a b"],"n":65,"ok":true,"none":null,"empty":"",
            "list":["a","",1,null,["x"],{"y":1}],"https:\/\/x.example/roles":["r"],"kubernetes.io":{"pod":{"name":"p"}},
            "twice":"a","twice":"b","a.b":"flat","a":{"b":"nested"},
            "roles":{"r":{"1":"org"},"s":true,"no":false,"none":null,"id":"7"},"csv":"a b, c,,","csvs":["a,b","c"]}"#;
        let separators = ["csv", "csvs"].map(|claim| (claim.to_owned(), ",".to_owned())).into();
        let claims = ClaimLists { claims: JwtClaims::parse(payload).unwrap(), separators: &separators };

        for (name, expected) in [
            ("name", &["a b"][..]),
            ("scope", &["a", "b"]),
            ("scp", &["a b"]),
            ("n", &["65"]),
            ("ok", &["true"]),
            ("list", &["a", "1"]),
            ("https://x.example/roles", &["r"]),
            ("kubernetes.io.pod.name", &["p"]),
            ("roles", &["r", "s"]),
            ("csv", &["a b", "c"]),
            ("csvs", &["a", "b", "c"]),
        ] {
            assert_eq!(claims.values_of_claim(name), expected, "{name}");
        }

        assert_eq!(claims.claims.scalar_values("list"), ["a", "1"]);

        for name in ["none", "empty", "absent", "nam", "name.x", "kubernetes.io.pod", "twice", "a.b"] {
            assert!(claims.values_of_claim(name).is_empty(), "{name}");
        }
    }
}
