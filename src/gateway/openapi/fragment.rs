//! The format of the JSON files from which the description is merged.
//!
//! A fragment is a part of an OpenAPI document, with these differences:
//!
//! - `commonResponses` are added to each operation of the fragment that lacks their status.
//! - A `HEAD` operation is not written, because it is derived from the `GET` operation.
//! - `security` omits the listener's token. `"security": [{}]` marks a public operation that also accepts the token.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use simd_json::{OwnedValue, json};

/// The members of a JSON object, sorted so that every core serves the same bytes.
pub(super) type SortedMembers<T = OwnedValue> = BTreeMap<String, T>;
/// One way to authenticate: the names of security schemes, each with its scopes. An empty one needs no credential.
pub(super) type SecurityRequirement = SortedMembers<Vec<String>>;

/// The operations of one protocol or feature, and the components that they refer to.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ApiFragment {
    #[serde(default)]
    pub(super) info: SortedMembers,
    pub(super) tags: Vec<OwnedValue>,
    common_responses: SortedMembers,
    paths: SortedMembers<SortedMembers<ApiOperation>>,
    pub(super) components: SortedMembers<SortedMembers>,
}

/// An OpenAPI operation.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ApiOperation {
    /// `None` only for a route that no fragment describes. `tests/relay/openapi.rs` fails for such a route.
    #[serde(skip_serializing_if = "Option::is_none")]
    operation_id: Option<String>,
    #[serde(flatten)]
    other_members: SortedMembers,
    #[serde(default)]
    pub(super) security: Vec<SecurityRequirement>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) responses: SortedMembers,
}

impl ApiFragment {
    /// Parses one of the JSON files in this directory.
    pub(super) fn parse(text: &str) -> Self {
        simd_json::from_slice(&mut text.as_bytes().to_vec()).expect("the tests parse every built-in fragment")
    }

    /// Returns the path template and the operation that describe a route, if this fragment has them.
    pub(super) fn find_operation(&self, pattern: &str, method: &str) -> Option<(String, ApiOperation)> {
        let (template, operations) = self.paths.iter().find(|(template, _)| route_pattern(template) == pattern)?;
        let is_head = method == "HEAD";
        let written_method = if is_head { "get".to_owned() } else { method.to_ascii_lowercase() };
        let mut operation = operations.get(&written_method)?.clone();
        for (status, response) in &self.common_responses {
            operation.responses.entry(status.clone()).or_insert_with(|| response.clone());
        }
        Some((template.clone(), if is_head { head_operation_from_get(operation) } else { operation }))
    }
}

/// Converts a path template such as `/keys/{id}` to its pattern in a route table, `/keys/{}`.
fn route_pattern(template: &str) -> String {
    let segments = template.split('/').map(|segment| if segment.starts_with('{') { "{}" } else { segment });
    segments.collect::<Vec<_>>().join("/")
}

fn head_operation_from_get(get: ApiOperation) -> ApiOperation {
    let without_body = |status| (status, json!({"description": "As for GET, without the body."}));
    ApiOperation {
        operation_id: get.operation_id.map(|id| id + "Head"),
        responses: get.responses.into_keys().map(without_body).collect(),
        ..get
    }
}
