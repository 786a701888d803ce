//! Deletes devices, and ends the access of the tokens that they may hold.
//!
//! A credential is *unattributed* if no device is known to have used it. An app refreshes its JWT without notifying
//! the relay, so an unattributed JWT from before a deletion may be the deleted device's, or any other's.
//! An operator's deletion revokes such JWTs. A client's does not, because apps also delete devices that are not lost.

use super::{AccountsDatabase, now_ms, owned_values, read_device_row, values};
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::rows::{DeletedDevice, DeletionOutcome, DeviceRow};
use crate::store::accounts::sql::{SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

impl AccountsDatabase {
    /// Deletes a device for a client. The caller's own token stays valid, because the caller still holds it. Returns
    /// whether the device existed.
    pub(super) fn delete_device(
        &mut self,
        user: UserId,
        device: DeviceId,
        caller: Option<CredentialId>,
    ) -> SqlResult<bool> {
        self.deletion = self.delete_device_and_its_tokens(user, device, caller)?;
        Ok(self.deletion.is_some())
    }

    /// Returns the outcome of a client's deletion in the last query, once.
    pub(in crate::store::accounts) fn take_deletion(&mut self) -> Option<DeletionOutcome> {
        self.deletion.take()
    }

    /// Deletes a device in a separate transaction, and records that for running relays. Returns `None` if the named
    /// account has no such device.
    pub(crate) fn delete_device_as_operator(
        &mut self,
        account: &str,
        device: DeviceId,
    ) -> SqlResult<Option<DeletionOutcome>> {
        self.transaction(|db| {
            let Some(user) = db.account(account)? else { return Ok(None) };
            if db.find_device(device)?.is_none_or(|row| row.user != user) {
                return Ok(None);
            }

            // A client may have deleted the device already, which leaves its refreshed JWTs valid.
            let unchanged =
                DeletionOutcome { deleted: DeletedDevice { user, device }, revoked: Vec::new(), shared: Vec::new() };
            let mut outcome = db.delete_device_and_its_tokens(user, device, None)?.unwrap_or(unchanged);

            db.reject_jwts_issued_before_now(account)?;
            let jwts = db.query_credentials(statements::UNATTRIBUTED_JWTS, values![user.0, now_ms()])?;
            db.revoke(&jwts)?;
            outcome.revoked.extend(jwts);

            let number = db.reserve_revocation_numbers(1)?;
            db.sql.run(statements::ADD_REVOKED, values![number, user.0, &*device.0.urn().to_string()])?;
            Ok(Some(outcome))
        })
    }

    /// Deletes a device, and revokes the user tokens that only this device has used, except the caller's.
    fn delete_device_and_its_tokens(
        &mut self,
        user: UserId,
        device: DeviceId,
        caller: Option<CredentialId>,
    ) -> SqlResult<Option<DeletionOutcome>> {
        if self.query_row(statements::FORGET_DEVICE, values![device.0, user.0])?.is_none() {
            return Ok(None);
        }

        let epoch = self.query_integer(statements::NEXT_EPOCH, values![user.0])?;
        self.sql.run(statements::ADD_DELETION, values![user.0, device.0, epoch, now_ms()])?;
        self.sql.run(statements::DROP_PUSH_TOKEN, values![device.0])?;

        let mut revoked = self.query_credentials(statements::EXCLUSIVE_TOKENS, values![device.0])?;
        revoked.retain(|token| Some(*token) != caller);
        self.revoke(&revoked)?;

        let shared = self.query_credentials(statements::DEVICE_TOKENS, values![device.0, now_ms()])?;
        self.sql.run(statements::DROP_DEVICE_USES, values![device.0])?;
        Ok(Some(DeletionOutcome { deleted: DeletedDevice { user, device }, revoked, shared }))
    }

    /// Lists the operators' deletions after entry `number` of the revocation log, with their numbers.
    pub(in crate::store::accounts) fn list_deletions_after(
        &mut self,
        number: i64,
    ) -> SqlResult<Vec<(i64, DeletedDevice)>> {
        let entry = |mut row: SqlRow| {
            let number = row.next(SqlValue::integer)?;
            let user = UserId(row.next(SqlValue::uuid)?);
            let device = DeviceId(row.next(SqlValue::uuid)?);
            Ok((number, DeletedDevice { user, device }))
        };
        self.sql.run(statements::DELETED_DEVICES, values![number])?.into_iter().map(entry).collect()
    }

    /// Lists, for each user token, the devices that it has added, connected or given a push token.
    pub(crate) fn devices_of_tokens(&mut self, tokens: &[CredentialId]) -> SqlResult<Vec<Vec<DeviceRow>>> {
        let queries: Vec<_> = tokens.iter().map(|token| (statements::TOKEN_DEVICES, owned_values![token.0])).collect();
        self.sql.run_all(&queries)?.iter_mut().map(|rows| rows.iter_mut().map(read_device_row).collect()).collect()
    }

    /// Lists an account's unexpired tokens or keys.
    pub(crate) fn unexpired_credentials(&mut self, user: UserId, is_token: bool) -> SqlResult<Vec<CredentialId>> {
        self.query_credentials(statements::UNEXPIRED_CREDENTIALS, values![user.0, is_token, now_ms()])
    }

    fn query_credentials(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<CredentialId>> {
        self.sql.run(statement, values)?.iter_mut().map(|row| row.next(SqlValue::uuid).map(CredentialId)).collect()
    }
}
