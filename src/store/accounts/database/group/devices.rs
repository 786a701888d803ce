//! Stores devices, their state and their push tokens.

use super::QueryGroup;
use crate::store::accounts::database::{now_ms, owned_values, read_device_row};
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::AccountQueryResult;
use crate::store::accounts::rows::{DeviceKind, DeviceRow, DeviceStateChange, Presence, PushToken};
use crate::store::accounts::secret::SecretHash;
use crate::store::accounts::sql::{SqlError, SqlResult, SqlValue};
use crate::store::accounts::statements;

impl QueryGroup<'_> {
    /// Returns whether the credential is valid, and the device. A device stays deleted for every credential that was
    /// issued before its deletion, even after it was added again.
    pub(super) async fn look_up_credential_and_device(
        &self,
        credential: CredentialId,
        device: Option<DeviceId>,
    ) -> SqlResult<(bool, Option<DeviceRow>)> {
        let found = self
            .sql
            .row(statements::REGISTRATION, owned_values![device.map(|device| device.0), credential.0, now_ms()])
            .await;
        let Some(mut row) = found else { return Ok((false, None)) };
        let predates_deletion = row.next(|value| Some(value.boolean()))?;
        let mut device = if row.is_null() { None } else { Some(read_device_row(&mut row)?) };
        if let Some(device) = &mut device {
            device.forgotten |= predates_deletion == Some(true);
        }
        Ok((predates_deletion.is_some(), device))
    }

    /// Adds, renames or restores a device. The id of a device that another account has deleted is free to use.
    pub(super) async fn save_device(
        &self,
        user: UserId,
        device: DeviceId,
        kind: DeviceKind,
        name: &str,
    ) -> SqlResult<AccountQueryResult> {
        let mut found = self.sql.row(statements::DEVICE, owned_values![device.0]).await;
        let mut known = found.as_mut().map(read_device_row).transpose()?;
        let foreign = known.take_if(|known| known.user != user);
        if foreign.as_ref().is_some_and(|foreign| !foreign.forgotten) {
            return Ok(AccountQueryResult::Conflict(
                "this device id belongs to another account; delete the device from that account or use a new id",
            ));
        }
        if known.as_ref().is_some_and(|known| known.kind != kind) {
            return Ok(AccountQueryResult::Conflict(
                "this device id already exists with the other type (desktop or mobile); use a new id",
            ));
        }

        let is_one_more = known.as_ref().is_none_or(|known| known.forgotten);
        if is_one_more
            && self.query_integer(statements::COUNT_DEVICES, owned_values![user.0]).await?
                >= self.limits.devices_max as i64
        {
            return Ok(AccountQueryResult::Conflict("the account has too many devices; delete one first"));
        }

        if foreign.is_some() {
            for statement in statements::ERASE_DEVICE {
                self.sql.execute(statement, owned_values![device.0]);
            }
        }

        let saved = match known {
            Some(_) => self.sql.row(statements::SAVE_DEVICE, owned_values![name, device.0, user.0]).await,
            None => self.sql.row(statements::ADD_DEVICE, owned_values![device.0, user.0, kind.as_str(), name]).await,
        };
        let mut saved =
            saved.ok_or_else(|| SqlError::Failed("another process changed the device at the same time".to_owned()))?;
        Ok(AccountQueryResult::Saved(read_device_row(&mut saved)?, known.is_none()))
    }

    /// Stores a phone's push token, taking it from any other phone. Returns whether the phone exists.
    pub(super) async fn save_push_token(&self, user: UserId, device: DeviceId, token: &PushToken) -> bool {
        if self.sql.row(statements::PHONE, owned_values![device.0, user.0]).await.is_none() {
            return false;
        }
        // The token itself may be too long for a PostgreSQL index.
        let hash = SecretHash::from_secret(token.token.as_bytes()).hex();
        self.sql.execute(statements::DROP_PUSH_TOKENS, owned_values![device.0, &*hash]);
        let values = owned_values![device.0, &*hash, token.platform.as_str(), &*token.token];
        self.sql.execute(statements::ADD_PUSH_TOKEN, values);
        true
    }

    /// Stores a change of a device's state. Returns whether the device exists.
    pub(super) async fn save_device_state_change(
        &self,
        user: UserId,
        device: DeviceId,
        change: &DeviceStateChange,
    ) -> SqlResult<bool> {
        let (statement, value) = match change {
            DeviceStateChange::Visible(visible) => (statements::SAVE_VISIBLE, (*visible).into()),
            DeviceStateChange::ProjectDirectory(directory) => (statements::SAVE_DIRECTORY, directory.as_deref().into()),
            DeviceStateChange::Presence(presence, at_ms) => {
                return self.save_presence(user, device, *presence, *at_ms).await;
            }
        };
        Ok(self.sql.row(statement, vec![value, device.0.into(), user.0.into()]).await.is_some())
    }

    async fn save_presence(&self, user: UserId, device: DeviceId, presence: Presence, at_ms: u64) -> SqlResult<bool> {
        let word = presence.as_str();
        let at_ms = at_ms.cast_signed();
        let number =
            self.query_integer(statements::SAVE_PRESENCE, owned_values![word, at_ms, device.0, user.0]).await?;
        if number == 0 {
            return Ok(false);
        }
        self.sql.execute(statements::ADD_PRESENCE, owned_values![device.0, number, at_ms, word]);
        let oldest = number - self.limits.history_max as i64;
        if oldest > 0 {
            self.sql.execute(statements::DROP_PRESENCES, owned_values![device.0, oldest]);
        }
        Ok(true)
    }

    /// Runs a statement and returns its first value, or 0 if there is no row.
    async fn query_integer(&self, statement: &'static str, values: Vec<SqlValue>) -> SqlResult<i64> {
        self.sql.row(statement, values).await.map_or(Ok(0), |mut row| row.next(SqlValue::integer))
    }
}
