//! Runs a group of queries in shared round trips. A single query is a group of one.
//!
//! The statements of a group's queries interleave. `worker/grouping.rs` keeps apart the queries whose results that
//! would change.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::{AccountsDatabase, now_ms, owned_values, read_device_row};
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::pipeline::Pipeline;
use crate::store::accounts::query::{AccountQuery, AccountQueryResult, RegistrationFacts};
use crate::store::accounts::rows::{DeviceStateChange, Presence};
use crate::store::accounts::sql::{SqlError, SqlResult, SqlValue};
use crate::store::accounts::statements;
use crate::store::accounts::version_policy::VersionPolicy;
use crate::store::accounts::{AccountsLimits, JwtCheck};

mod devices;
mod lists;
mod logins;

/// A query that [can share round trips](AccountQuery::can_share_round_trips).
pub(in crate::store::accounts) struct GroupedQuery<'a> {
    pub(in crate::store::accounts) query: &'a AccountQuery,
    /// The most rows that a list may have. `None` reads it whole.
    pub(in crate::store::accounts) rows_max: Option<usize>,
}

/// The result of one query, or `None` for a list that exceeds its limit.
type GroupedResult = SqlResult<Option<AccountQueryResult>>;

/// The state that the queries of a group share.
struct QueryGroup<'a> {
    sql: Pipeline,
    policy: &'a VersionPolicy,
    limits: &'a AccountsLimits,
    jwt_check: &'a JwtCheck,
    /// The JWTs whose first use this group records.
    new_jwts: RefCell<BTreeSet<CredentialId>>,
}

impl AccountsDatabase {
    /// Returns the result of each query. A damaged row fails its query, and a refused statement fails the group.
    pub(in crate::store::accounts) fn run_group(
        &mut self,
        queries: &[GroupedQuery<'_>],
    ) -> SqlResult<Vec<GroupedResult>> {
        let group = QueryGroup {
            sql: Pipeline::default(),
            policy: &self.policy,
            limits: &self.limits,
            jwt_check: &self.jwt_check,
            new_jwts: RefCell::default(),
        };

        group.sql.run(&mut *self.sql, queries.iter().map(|query| group.run_query(query)))
    }
}

impl QueryGroup<'_> {
    async fn run_query(&self, grouped: &GroupedQuery<'_>) -> GroupedResult {
        let AccountQuery::WithCredential(credential, query) = grouped.query else {
            return self.run_without_credential(grouped).await;
        };

        if let Some(refusal) = self.refuse_outdated_credential(*credential, query).await? {
            return Ok(Some(refusal));
        }

        let result = self.run_without_credential(grouped).await?;
        if let Some((device, result)) = device_that_uses_credential(query).zip(result.as_ref()) {
            self.record_credential_use(*credential, device, result);
        }
        Ok(result)
    }

    async fn run_without_credential(&self, grouped: &GroupedQuery<'_>) -> GroupedResult {
        Ok(Some(match grouped.query.without_credential() {
            AccountQuery::Devices(user) => return self.list_devices(*user, grouped.rows_max).await,
            AccountQuery::PushTokens(user) => return self.list_push_tokens(*user, grouped.rows_max).await,
            AccountQuery::Authenticate(hash) => AccountQueryResult::Caller(self.authenticate(hash).await?),
            AccountQuery::Registration { credential, device } => {
                let found = Ok(self.look_up_credential_and_device(*credential, *device).await?);
                AccountQueryResult::Registration(RegistrationFacts {
                    minimum_version: self.policy.minimum_version(),
                    found,
                })
            }
            AccountQuery::SignIn(jwt) => AccountQueryResult::Caller(self.sign_in(jwt).await?),
            AccountQuery::SaveDevice { user, device, kind, name } => {
                self.save_device(*user, *device, *kind, name).await?
            }
            AccountQuery::ChangeDevice { user, device, name, relay_enabled } => {
                let values = owned_values![name.as_deref(), *relay_enabled, device.0, user.0];
                let mut changed = self.sql.row(statements::CHANGE_DEVICE, values).await;
                AccountQueryResult::Changed(changed.as_mut().map(read_device_row).transpose()?)
            }
            AccountQuery::SavePushToken { user, device, token } => {
                AccountQueryResult::Found(self.save_push_token(*user, *device, token).await)
            }
            AccountQuery::SaveStateChange { user, device, change } => {
                AccountQueryResult::Found(self.save_device_state_change(*user, *device, change).await?)
            }
            AccountQuery::ForgetDevice { .. }
            | AccountQuery::Revoke(_)
            | AccountQuery::AllOffline
            | AccountQuery::WithCredential(..) => {
                return Err(SqlError::Failed("this query must run alone; please report this bug".to_owned()));
            }
        }))
    }

    /// Returns the refusal of a save whose credential is invalid, or was issued before the device was deleted.
    async fn refuse_outdated_credential(
        &self,
        credential: CredentialId,
        query: &AccountQuery,
    ) -> SqlResult<Option<AccountQueryResult>> {
        let why = "this device was deleted; use a token or key that was issued after the deletion";
        let (device, refusal) = match query {
            AccountQuery::SaveDevice { device, .. } => (device, AccountQueryResult::Conflict(why)),
            AccountQuery::SavePushToken { device, .. } => (device, AccountQueryResult::Found(false)),
            _ => return Ok(None),
        };

        match self.sql.row(statements::PREDATES_DELETION, owned_values![device.0, credential.0, now_ms()]).await {
            Some(mut found) => Ok(found.next(SqlValue::boolean)?.then_some(refusal)),
            None => Ok(Some(AccountQueryResult::Caller(None))),
        }
    }

    fn record_credential_use(&self, credential: CredentialId, device: DeviceId, result: &AccountQueryResult) {
        if matches!(result, AccountQueryResult::Saved(..) | AccountQueryResult::Found(true)) {
            self.sql.execute(statements::ADD_USE, owned_values![device.0, credential.0]);
        }

        // Any device may rename a phone, so only a connection or a new push token shows which credential the phone
        // holds.
        if *result == AccountQueryResult::Found(true) {
            self.sql.execute(statements::BIND_PUSH_TOKEN, owned_values![credential.0, device.0]);
        }
    }
}

const fn device_that_uses_credential(query: &AccountQuery) -> Option<DeviceId> {
    match query {
        AccountQuery::SaveDevice { device, .. }
        | AccountQuery::SavePushToken { device, .. }
        | AccountQuery::SaveStateChange {
            device, change: DeviceStateChange::Presence(Presence::Connected, _), ..
        } => Some(*device),
        _ => None,
    }
}
