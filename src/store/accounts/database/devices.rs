//! Stores devices, their state and their push tokens.

use super::{AccountsDatabase, now_ms, values};
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::AccountQueryResult;
use crate::store::accounts::rows::{DeviceKind, DeviceRow, DeviceStateChange, Platform, Presence, PushToken};
use crate::store::accounts::secret::SecretHash;
use crate::store::accounts::sql::{SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

impl AccountsDatabase {
    /// Returns whether the credential is valid, and the device. A device stays deleted for every credential that was
    /// issued before its deletion, even after it was added again.
    pub(super) fn look_up_credential_and_device(
        &mut self,
        credential: CredentialId,
        device: Option<DeviceId>,
    ) -> SqlResult<(bool, Option<DeviceRow>)> {
        let found =
            self.query_row(statements::REGISTRATION, values![device.map(|device| device.0), credential.0, now_ms()])?;
        let Some(mut row) = found else { return Ok((false, None)) };
        let predates_deletion = row.next(|value| Some(value.boolean()))?;
        let mut device = if row.is_null() { None } else { Some(read_device_row(&mut row)?) };
        if let Some(device) = &mut device {
            device.forgotten |= predates_deletion == Some(true);
        }
        Ok((predates_deletion.is_some(), device))
    }

    /// Adds, renames or restores a device. The id of a device that another account has deleted is free to use.
    pub(super) fn save_device(
        &mut self,
        user: UserId,
        device: DeviceId,
        kind: DeviceKind,
        name: &str,
    ) -> SqlResult<AccountQueryResult> {
        let mut known = self.find_device(device)?;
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
            && self.query_integer(statements::COUNT_DEVICES, values![user.0])? >= self.limits.devices_max as i64
        {
            return Ok(AccountQueryResult::Conflict("the account has too many devices; delete one first"));
        }

        if foreign.is_some() {
            for statement in statements::ERASE_DEVICE {
                self.sql.run(statement, values![device.0])?;
            }
        }

        let saved = match known {
            Some(_) => self.query_row(statements::SAVE_DEVICE, values![name, device.0, user.0])?,
            None => self.query_row(statements::ADD_DEVICE, values![device.0, user.0, kind.as_str(), name])?,
        };
        let mut saved =
            saved.ok_or_else(|| SqlError::Failed("another process changed the device at the same time".to_owned()))?;
        Ok(AccountQueryResult::Saved(read_device_row(&mut saved)?, known.is_none()))
    }

    /// Stores a phone's push token, taking it from any other phone. Returns whether the phone exists.
    pub(super) fn save_push_token(&mut self, user: UserId, device: DeviceId, token: &PushToken) -> SqlResult<bool> {
        if self.query_row(statements::PHONE, values![device.0, user.0])?.is_none() {
            return Ok(false);
        }
        // The token itself may be too long for a PostgreSQL index.
        let hash = SecretHash::from_secret(token.token.as_bytes()).hex();
        self.sql.run(statements::DROP_PUSH_TOKENS, values![device.0, &*hash])?;
        let values = values![device.0, &*hash, token.platform.as_str(), &*token.token];
        self.sql.run(statements::ADD_PUSH_TOKEN, values)?;
        Ok(true)
    }

    /// Returns the push tokens of the phones that are enabled and signed in. The expiry of a JWT does not sign a phone
    /// out, because a sleeping phone cannot present a new one.
    pub(super) fn push_tokens(&mut self, user: UserId) -> SqlResult<Vec<PushToken>> {
        let mut tokens = Vec::new();
        for mut row in self.sql.run(statements::PUSH_TOKENS, values![user.0, now_ms()])? {
            let platform = row.next(|value| Platform::from_name(&value.text()?))?;
            let token = row.next(SqlValue::text)?;
            let jwt_account = row.next(|value| Some(value.text()))?;
            let jwt_id = row.next(|value| Some(value.text()))?;
            if jwt_account.is_none_or(|account| (self.jwt_check)(&account, jwt_id.as_deref())) {
                tokens.push(PushToken { platform, token });
            }
        }
        Ok(tokens)
    }

    /// Stores a change of a device's state. Returns whether the device exists.
    pub(super) fn save_device_state_change(
        &mut self,
        user: UserId,
        device: DeviceId,
        note: &DeviceStateChange,
    ) -> SqlResult<bool> {
        let (statement, value) = match note {
            DeviceStateChange::Visible(visible) => (statements::SAVE_VISIBLE, (*visible).into()),
            DeviceStateChange::ProjectDirectory(directory) => (statements::SAVE_DIRECTORY, directory.as_deref().into()),
            DeviceStateChange::Presence(presence, at_ms) => return self.save_presence(user, device, *presence, *at_ms),
        };
        Ok(self.query_row(statement, &[value, device.0.into(), user.0.into()])?.is_some())
    }

    fn save_presence(&mut self, user: UserId, device: DeviceId, presence: Presence, at_ms: u64) -> SqlResult<bool> {
        let word = presence.as_str();
        let at_ms = at_ms.cast_signed();
        let number = self.query_integer(statements::SAVE_PRESENCE, values![word, at_ms, device.0, user.0])?;
        if number == 0 {
            return Ok(false);
        }
        self.sql.run(statements::ADD_PRESENCE, values![device.0, number, at_ms, word])?;
        let oldest = number - self.limits.history_max as i64;
        if oldest > 0 {
            self.sql.run(statements::DROP_PRESENCES, values![device.0, oldest])?;
        }
        Ok(true)
    }
}

/// Reads a device from the remaining columns of a row.
pub(super) fn read_device_row(row: &mut SqlRow) -> SqlResult<DeviceRow> {
    Ok(DeviceRow {
        id: DeviceId(row.next(SqlValue::uuid)?),
        user: UserId(row.next(SqlValue::uuid)?),
        kind: row.next(|value| DeviceKind::from_name(&value.text()?))?,
        name: row.next(SqlValue::text)?,
        relay_enabled: row.next(SqlValue::boolean)?,
        forgotten: row.next(SqlValue::boolean)?,
        visible: row.next(SqlValue::boolean)?,
        project_directory: row.next(|value| Some(value.text()))?,
        presence: row.next(|value| Presence::from_name(&value.text()?))?,
        last_seen_at_ms: row.next(|value| Some(value.integer().map(i64::cast_unsigned)))?,
    })
}
