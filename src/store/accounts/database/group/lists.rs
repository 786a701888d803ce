//! Lists an account's devices and push tokens. A list can be megabytes long, so those of a group have a limit.

use super::{GroupedResult, QueryGroup};
use crate::store::accounts::database::{now_ms, owned_values, read_device_row, read_push_tokens};
use crate::store::accounts::ids::UserId;
use crate::store::accounts::query::AccountQueryResult;
use crate::store::accounts::sql::{SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

/// A list with a longer project directory exceeds its limit.
const DIRECTORY_CHARACTERS_MAX: i64 = 1024;

impl QueryGroup<'_> {
    pub(super) async fn list_devices(&self, user: UserId, rows_max: Option<usize>) -> GroupedResult {
        let (statement, values) = match rows_max {
            Some(max) => (statements::FIRST_DEVICES, owned_values![DIRECTORY_CHARACTERS_MAX, user.0, max as i64 + 1]),
            None => (statements::DEVICES, owned_values![user.0]),
        };
        let mut rows = self.sql.rows(statement, values).await;

        if rows_max.is_some_and(|max| rows.len() > max || rows.iter().any(SqlRow::is_null)) {
            return Ok(None);
        }
        Ok(Some(AccountQueryResult::Devices(rows.iter_mut().map(read_device_row).collect::<SqlResult<_>>()?)))
    }

    pub(super) async fn list_push_tokens(&self, user: UserId, rows_max: Option<usize>) -> GroupedResult {
        let (statement, values) = match rows_max {
            Some(max) => (statements::FIRST_PUSH_TOKENS.as_str(), owned_values![user.0, now_ms(), max as i64 + 1]),
            None => (statements::PUSH_TOKENS, owned_values![user.0, now_ms()]),
        };
        let rows = self.sql.rows(statement, values).await;

        if rows_max.is_some_and(|max| rows.len() > max) {
            return Ok(None);
        }
        Ok(Some(AccountQueryResult::PushTokens(read_push_tokens(rows, self.jwt_check)?)))
    }
}
