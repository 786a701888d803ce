//! Parses the grants of a token. Any unknown, repeated or malformed member is an error.
//!
//! An unknown capture level or severity is an error too. An unknown filter key is not, because it could be an extension
//! attribute. A named token may group its grants under `grants`, as a table or a string of JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::excerpt::excerpt;
use crate::ops::principals::PrincipalUsage;
use crate::protocol::principal::{Principal, TenantGrant};
use crate::relay::event::Capture;
use crate::relay::filter::grants::{ActivityGrants, GrantList};
use crate::wire::json::{self, Kind, ObjectWriter, Value};

/// Everything that a token allows.
#[derive(Debug, Clone)]
pub(crate) struct TokenGrants {
    activity: Arc<ActivityGrants>,
    inspect: bool,
    tenants: TenantGrant,
    /// The length of the JSON text, as a measure of the memory that the grants take.
    pub(super) bytes: usize,
}

impl TokenGrants {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let object = json::scan(text.as_bytes()).map_err(|error| error.to_string())?.root;
        if object.kind != Kind::Object {
            return Err("the grants must be an object that maps grant names, such as read, to values".to_owned());
        }

        let mut activity = ActivityGrants::default();
        let mut inspect = false;
        let mut tenants = TenantGrant::NONE;
        let mut seen = BTreeSet::new();
        for member in object.members() {
            let value = member.value;
            let parsed = match member.name {
                name if !seen.insert(name) => Err("this grant is repeated".to_owned()),
                "publish" => GrantList::parse_publish_or_command_grants(value).map(|list| activity.publish = list),
                "read" => GrantList::parse_read_grants(value).map(|list| activity.read = list),
                "command" => GrantList::parse_publish_or_command_grants(value).map(|list| activity.command = list),
                "erase" => GrantList::parse_erase_grants(value).map(|list| activity.erase = list),
                "inspect" => {
                    value.text.parse().map(|on| inspect = on).map_err(|_| "this grant must be true or false".to_owned())
                }
                "tenant" => parse_tenant_grant(value).map(|grant| tenants = grant),
                _ => Err("unknown grant; use publish, read, command, erase, inspect or tenant".to_owned()),
            };
            parsed.map_err(|problem| format!("{}: {problem}", excerpt(member.name)))?;
        }

        Ok(Self { activity: Arc::new(activity), inspect, tenants, bytes: text.len() })
    }

    /// Parses the `read` grant of `[auth.anonymous]`. Each entry must name sessions or prefixes, and its ceiling
    /// defaults to `metadata`.
    pub(super) fn parse_anonymous(text: &str) -> Result<Self, String> {
        let list = json::scan(text.as_bytes()).map_err(|error| error.to_string())?.root;
        let read = GrantList::parse_read_grants_with_default_ceiling(list, Capture::Metadata)?;
        if !read.is_limited_to_sessions() {
            return Err(
                "each entry's filter must name sessions or prefixes, such as session = \"public/*\"; an entry \
                        for all sessions would make every tenant public"
                    .to_owned(),
            );
        }
        let activity = Arc::new(ActivityGrants { read, ..ActivityGrants::default() });
        Ok(Self { activity, inspect: false, tenants: TenantGrant::NONE, bytes: text.len() })
    }

    /// Returns whether these grants certainly allow everything that `other` does.
    pub(super) fn is_superset_of(&self, other: &Self) -> bool {
        (self.inspect || !other.inspect)
            && self.tenants.is_superset_of(&other.tenants)
            && self.activity.is_superset_of(&other.activity)
    }

    pub(super) fn to_principal(&self, usage: Arc<PrincipalUsage>) -> Principal {
        let Self { activity, inspect, tenants, .. } = self.clone();
        if !activity.publish.is_empty() || tenants != TenantGrant::NONE {
            usage.allow_publishing();
        }
        Principal { name: usage.name().into(), inspect, tenants, activity, account: None, usage, address_rate: None }
    }
}

/// Merges valid grants, given as JSON, into grants that allow whatever one of them allows.
pub(super) fn merge_grants(parts: &[String]) -> String {
    // `None` stands for `true`.
    let mut merged = BTreeMap::<&str, Option<BTreeSet<&str>>>::new();
    for grant in parts.iter().filter_map(|part| json::scan(part.as_bytes()).ok()).flat_map(|part| part.root.members()) {
        if grant.value.kind == Kind::False {
            continue;
        }
        match (merged.entry(grant.name).or_insert_with(|| Some(BTreeSet::new())), grant.value.kind) {
            (entries, Kind::True) => *entries = None,
            (Some(entries), Kind::Array) => entries.extend(grant.value.elements().map(|entry| entry.text)),
            (Some(entries), _) => entries.extend([grant.value.text]),
            (None, _) => {}
        }
    }
    let mut object = ObjectWriter::default();
    for (name, entries) in merged {
        object.raw(name, &entries.map_or_else(|| b"true".to_vec(), json::array));
    }
    String::from_utf8_lossy(&object.finish()).into_owned()
}

fn parse_tenant_grant(value: Value<'_>) -> Result<TenantGrant, String> {
    let name = |value: Value<'_>| value.string().filter(|name| is_valid_name(name)).map(String::from);
    let names = match value.kind {
        Kind::True => return Ok(TenantGrant::All),
        Kind::False => return Ok(TenantGrant::NONE),
        Kind::Array => value.elements().map(name).collect(),
        _ => name(value).map(|name| BTreeSet::from([name])),
    };
    names
        .map(TenantGrant::Listed)
        .ok_or_else(|| "this grant must be a tenant's name, a list of names, or true to allow all tenants".to_owned())
}

/// Returns whether the text can name a principal or a tenant.
pub(crate) fn is_valid_name(text: &str) -> bool {
    (1..=256).contains(&text.len()) && !text.contains(char::is_control)
}
