//! The account API: turns HTTP requests into account operations, and their results into JSON.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::engine::service::{ConnId, Response};
use crate::ops::metrics::{AdminAction, AdminOutcome};
use crate::protocol::Request;
use crate::protocol::refusal::{self, HttpCode, Refusal, WireCode};
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::management::{
    CredentialRow, LIFETIME_SECONDS, ListRange, ManagementOperation, ManagementResult, check_name,
};
use crate::store::accounts::rows::Scopes;
use crate::wire::http1::response_value::json_response;

use super::AdminMail;
use super::endpoints::AccountRoute;
use super::list_collector::{self, bad_request};
use super::relay_handles::RelayHandles;

/// A request to the account API, without its body.
#[derive(Debug)]
pub(super) struct AccountCall {
    route: AccountRoute,
    /// The account name or credential id in the path.
    subject: String,
    range: ListRange,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewAccountBody {
    name: String,
}

/// Unknown members are refused: a misspelled expiry must not produce a credential that never expires.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewCredentialBody {
    scopes: Option<Vec<String>>,
    expires_in_s: Option<u64>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum AccountJson {
    Account {
        id: String,
        name: String,
    },
    Credential {
        id: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret: Option<String>,
        scopes: Vec<&'static str>,
        issued_at_ms: Option<i64>,
        expires_at_ms: Option<i64>,
    },
    Accounts {
        accounts: Vec<Self>,
        next: Option<String>,
    },
    Tokens {
        tokens: Vec<Self>,
        next: Option<String>,
    },
    Keys {
        keys: Vec<Self>,
        next: Option<String>,
    },
    Revoked {
        revoked: usize,
    },
}

#[derive(Clone, Copy)]
struct NameConflict;

impl WireCode for NameConflict {
    fn row(self) -> (&'static str, u16) {
        ("conflict", 409)
    }
}

impl AccountCall {
    /// Reads the path and the query.
    pub(super) fn new(route: AccountRoute, request: &Request<'_>) -> Result<Self, Response> {
        let after = list_collector::query_parameter(request.target, "after")?.unwrap_or_default();
        // One extra row shows whether another page follows.
        let range = ListRange { after, limit: list_collector::parse_page_size(request.target)? + 1 };
        Ok(Self { route, subject: list_collector::decode_path_segment(request.segment.unwrap_or_default())?, range })
    }

    /// Queues the operation. Unless this fails, the response arrives later as [`AdminMail::Answer`].
    ///
    /// A change is committed before its response, and concurrent requests share a commit.
    pub(super) fn submit(
        self,
        body: Vec<u8>,
        conn: ConnId,
        accounts: Option<&AccountsHandle>,
        watched: &Arc<RelayHandles>,
    ) -> Result<(), Response> {
        let accounts = accounts.ok_or_else(|| not_found("the device relay is off; start the relay with --devices"))?;
        let route = self.route;
        let limit = self.range.limit - 1;
        let watched = Arc::clone(watched);
        let operation = self.parse_operation(body)?;
        let change = describe_for_log(&operation);
        let reply = move |result: Option<ManagementResult>| {
            let response = result.map_or_else(busy_response, |result| result_response(route, limit, result));
            if let Some(change) = change {
                let outcome = if response.status < 300 { AdminOutcome::Done } else { AdminOutcome::Refused };
                watched.record_action(AdminAction::Account, &change, outcome);
            }
            watched.admin_message_sender()(AdminMail::Answer(conn, response));
        };
        if accounts.submit_operation(operation, reply) { Ok(()) } else { Err(busy_response()) }
    }

    fn parse_operation(self, body: Vec<u8>) -> Result<ManagementOperation, Response> {
        let Self { route, subject, range } = self;
        let is_token = matches!(route, AccountRoute::IssueToken | AccountRoute::ListTokens | AccountRoute::RevokeToken);
        Ok(match route {
            AccountRoute::Add => {
                let NewAccountBody { name } = parse_json_body(body, "the only allowed field is name (a string)")?;
                check_name(&name).map_err(bad_request)?;
                ManagementOperation::AddAccount(name)
            }
            AccountRoute::List => ManagementOperation::ListAccounts(range),
            AccountRoute::Delete => ManagementOperation::DeleteAccount(subject),
            AccountRoute::RevokeAll => ManagementOperation::RevokeAll(subject),
            AccountRoute::IssueToken | AccountRoute::IssueKey => parse_issue_request(subject, is_token, body)?,
            AccountRoute::ListTokens | AccountRoute::ListKeys => {
                ManagementOperation::ListCredentials { account: subject, is_token, range }
            }
            AccountRoute::RevokeToken | AccountRoute::RevokeKey => ManagementOperation::Revoke {
                credential: CredentialId::parse(&subject).ok_or_else(credential_not_found)?,
                is_token,
            },
        })
    }
}

fn parse_issue_request(account: String, is_token: bool, body: Vec<u8>) -> Result<ManagementOperation, Response> {
    let NewCredentialBody { scopes, expires_in_s } = parse_json_body(
        body,
        "the allowed fields are expires_in_s (whole seconds) and, for an API key, scopes (an array)",
    )?;
    if expires_in_s.is_some_and(|seconds| !LIFETIME_SECONDS.contains(&seconds)) {
        return Err(bad_request("expires_in_s: must be between 1 second and 100 years"));
    }
    if is_token && scopes.is_some() {
        return Err(bad_request(
            "scopes: a user token always has all scopes; to limit the scopes, issue an API key instead",
        ));
    }
    let scopes = scopes.as_deref().and_then(Scopes::from_names);
    if !is_token && scopes.is_none() {
        return Err(bad_request("scopes: must list one or more of read, rpc and write"));
    }
    Ok(ManagementOperation::Issue { account, scopes, lifetime: expires_in_s.map(Duration::from_secs) })
}

/// Parses a JSON object. An empty body counts as `{}`.
fn parse_json_body<T: DeserializeOwned>(body: Vec<u8>, members: &str) -> Result<T, Response> {
    let mut body = if body.trim_ascii().is_empty() { b"{}".to_vec() } else { body };
    let is_object = body.trim_ascii().starts_with(b"{");
    match simd_json::from_slice(&mut body) {
        Ok(parsed) if is_object => Ok(parsed),
        _ => Err(bad_request(format!("body: must be a JSON object; {members}"))),
    }
}

/// Describes an operation for the log. Returns `None` if it changes nothing.
fn describe_for_log(operation: &ManagementOperation) -> Option<String> {
    Some(match operation {
        ManagementOperation::AddAccount(name) => format!("create account {name:?}"),
        ManagementOperation::DeleteAccount(name) => format!("delete account {name:?}"),
        ManagementOperation::RevokeAll(name) => format!("revoke all credentials of {name:?}"),
        ManagementOperation::Issue { account, .. } => format!("issue a credential for {account:?}"),
        ManagementOperation::Revoke { credential, .. } => format!("revoke credential {credential}"),
        _ => return None,
    })
}

fn result_response(route: AccountRoute, limit: usize, result: ManagementResult) -> Response {
    let account = |(id, name): (UserId, String)| AccountJson::Account { id: id.to_string(), name };
    let (status, json) = match result {
        ManagementResult::NoSuchAccount => return not_found("no such account; see GET /accounts"),
        ManagementResult::NoSuchCredential => return credential_not_found(),
        ManagementResult::NameTaken => {
            return Refusal::new(NameConflict, "an account with this name already exists").response(Vec::new());
        }
        ManagementResult::Done | ManagementResult::PushTokens(_) => {
            return Response { status: 204, fields: Vec::new(), body: Cow::Borrowed(b""), close: false };
        }
        ManagementResult::Account(id, name) => (201, account((id, name))),
        ManagementResult::Issued(row, secret) => (201, credential_json(&row, Some(secret))),
        ManagementResult::Revoked(revoked) => (200, AccountJson::Revoked { revoked }),
        ManagementResult::Accounts(rows) => {
            let next = (rows.len() > limit).then(|| rows[limit - 1].1.clone());
            (200, AccountJson::Accounts { accounts: rows.into_iter().take(limit).map(account).collect(), next })
        }
        ManagementResult::Credentials(rows) => {
            let next = (rows.len() > limit).then(|| rows[limit - 1].id.to_string());
            let page = rows.iter().take(limit).map(|row| credential_json(row, None)).collect();
            match route {
                AccountRoute::ListTokens => (200, AccountJson::Tokens { tokens: page, next }),
                _ => (200, AccountJson::Keys { keys: page, next }),
            }
        }
    };

    simd_json::to_vec(&json).map_or_else(|_| busy_response(), |body| json_response(status, Vec::new(), body))
}

fn credential_json(row: &CredentialRow, secret: Option<String>) -> AccountJson {
    let CredentialRow { id, scopes, issued_at_ms, expires_at_ms } = *row;
    AccountJson::Credential { id: id.to_string(), secret, scopes: scopes.names(), issued_at_ms, expires_at_ms }
}

fn not_found(detail: &'static str) -> Response {
    Refusal::new(HttpCode::NotFound, detail).response(Vec::new())
}

fn credential_not_found() -> Response {
    not_found("no such token or key; use its id, not its secret")
}

fn busy_response() -> Response {
    let detail = "the account database is unavailable or busy; retry later";
    Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header())
}
