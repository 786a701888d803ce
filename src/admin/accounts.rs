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
    CredentialRow, LIFETIME_SECONDS, ListRange, Management, ManagementResult, check_name,
};
use crate::store::accounts::rows::Scopes;
use crate::wire::http1::answer::json_response;

use super::AdminMail;
use super::endpoints::AccountRoute;
use super::listing::{self, refused};
use super::watched::WatchedRelay;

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
        let after = listing::text(request.target, "after")?.unwrap_or_default();
        // One extra row shows whether another page follows.
        let range = ListRange { after, limit: listing::limit(request.target)? + 1 };
        Ok(Self { route, subject: listing::path_segment(request.segment.unwrap_or_default())?, range })
    }

    /// Queues the operation. Unless this fails, the response arrives later as [`AdminMail::Answer`].
    pub(super) fn submit(
        self,
        body: Vec<u8>,
        conn: ConnId,
        accounts: Option<&AccountsHandle>,
        watched: &Arc<WatchedRelay>,
    ) -> Result<(), Response> {
        let accounts = accounts.ok_or_else(|| not_found("the device relay is off; start the relay with --devices"))?;
        let (route, limit, watched) = (self.route, self.range.limit - 1, Arc::clone(watched));
        let operation = self.operation(body)?;
        let change = describe(&operation);
        let reply = move |result: Option<ManagementResult>| {
            let response = result.map_or_else(busy, |result| respond(route, limit, result));
            if let Some(change) = change {
                let outcome = if response.status < 300 { AdminOutcome::Done } else { AdminOutcome::Refused };
                watched.record_action(AdminAction::Account, &change, outcome);
            }
            watched.sender()(AdminMail::Answer(conn, response));
        };
        if accounts.manage(operation, reply) { Ok(()) } else { Err(busy()) }
    }

    fn operation(self, body: Vec<u8>) -> Result<Management, Response> {
        let Self { route, subject, range } = self;
        let is_token = matches!(route, AccountRoute::IssueToken | AccountRoute::ListTokens | AccountRoute::RevokeToken);
        Ok(match route {
            AccountRoute::Add => {
                let NewAccountBody { name } = parse(body, "the only allowed field is name (a string)")?;
                check_name(&name).map_err(refused)?;
                Management::AddAccount(name)
            }
            AccountRoute::List => Management::ListAccounts(range),
            AccountRoute::Delete => Management::DeleteAccount(subject),
            AccountRoute::RevokeAll => Management::RevokeAll(subject),
            AccountRoute::IssueToken | AccountRoute::IssueKey => issue(subject, is_token, body)?,
            AccountRoute::ListTokens | AccountRoute::ListKeys => {
                Management::ListCredentials { account: subject, is_token, range }
            }
            AccountRoute::RevokeToken | AccountRoute::RevokeKey => {
                Management::Revoke { credential: CredentialId::parse(&subject).ok_or_else(no_credential)?, is_token }
            }
        })
    }
}

fn issue(account: String, is_token: bool, body: Vec<u8>) -> Result<Management, Response> {
    let NewCredentialBody { scopes, expires_in_s } =
        parse(body, "the allowed fields are expires_in_s (whole seconds) and, for an API key, scopes (an array)")?;
    if expires_in_s.is_some_and(|seconds| !LIFETIME_SECONDS.contains(&seconds)) {
        return Err(refused("expires_in_s: must be between 1 second and 100 years"));
    }
    if is_token && scopes.is_some() {
        return Err(refused(
            "scopes: a user token always has all scopes; to limit the scopes, issue an API key instead",
        ));
    }
    let scopes = scopes.as_deref().and_then(Scopes::of_words);
    if !is_token && scopes.is_none() {
        return Err(refused("scopes: must list one or more of read, rpc and write"));
    }
    Ok(Management::Issue { account, scopes, lifetime: expires_in_s.map(Duration::from_secs) })
}

/// Parses a JSON object. An empty body counts as `{}`.
fn parse<T: DeserializeOwned>(body: Vec<u8>, members: &str) -> Result<T, Response> {
    let mut body = if body.trim_ascii().is_empty() { b"{}".to_vec() } else { body };
    let is_object = body.trim_ascii().starts_with(b"{");
    let parsed = simd_json::from_slice(&mut body).ok().filter(|_| is_object);
    parsed.ok_or_else(|| refused(format!("body: must be a JSON object; {members}")))
}

/// Describes an operation for the log. Returns `None` if it changes nothing.
fn describe(operation: &Management) -> Option<String> {
    Some(match operation {
        Management::AddAccount(name) => format!("create account {name:?}"),
        Management::DeleteAccount(name) => format!("delete account {name:?}"),
        Management::RevokeAll(name) => format!("revoke all credentials of {name:?}"),
        Management::Issue { account, .. } => format!("issue a credential for {account:?}"),
        Management::Revoke { credential, .. } => format!("revoke credential {credential}"),
        _ => return None,
    })
}

fn respond(route: AccountRoute, limit: usize, result: ManagementResult) -> Response {
    let account = |(id, name): (UserId, String)| AccountJson::Account { id: id.to_string(), name };
    let (status, json) = match result {
        ManagementResult::NoSuchAccount => return not_found("no such account; see GET /accounts"),
        ManagementResult::NoSuchCredential => return no_credential(),
        ManagementResult::NameTaken => {
            return Refusal::new(NameConflict, "an account with this name already exists").response(Vec::new());
        }
        ManagementResult::Done | ManagementResult::PushTokens(_) => {
            return Response { status: 204, fields: Vec::new(), body: Cow::Borrowed(b""), close: false };
        }
        ManagementResult::Account(id, name) => (201, account((id, name))),
        ManagementResult::Issued(row, secret) => (201, credential(&row, Some(secret))),
        ManagementResult::Revoked(revoked) => (200, AccountJson::Revoked { revoked }),
        ManagementResult::Accounts(rows) => {
            let next = (rows.len() > limit).then(|| rows[limit - 1].1.clone());
            (200, AccountJson::Accounts { accounts: rows.into_iter().take(limit).map(account).collect(), next })
        }
        ManagementResult::Credentials(rows) => {
            let next = (rows.len() > limit).then(|| rows[limit - 1].id.to_string());
            let page = rows.iter().take(limit).map(|row| credential(row, None)).collect();
            match route {
                AccountRoute::ListTokens => (200, AccountJson::Tokens { tokens: page, next }),
                _ => (200, AccountJson::Keys { keys: page, next }),
            }
        }
    };
    simd_json::to_vec(&json).map_or_else(|_| busy(), |body| json_response(status, Vec::new(), body))
}

fn credential(row: &CredentialRow, secret: Option<String>) -> AccountJson {
    let CredentialRow { id, scopes, issued_at_ms, expires_at_ms } = *row;
    AccountJson::Credential { id: id.to_string(), secret, scopes: scopes.words(), issued_at_ms, expires_at_ms }
}

fn not_found(detail: &'static str) -> Response {
    Refusal::new(HttpCode::NotFound, detail).response(Vec::new())
}

fn no_credential() -> Response {
    not_found("no such token or key; use its id, not its secret")
}

fn busy() -> Response {
    let detail = "the account database is unavailable or busy; retry later";
    Refusal::new(HttpCode::Busy, detail).response(refusal::come_back_later())
}
