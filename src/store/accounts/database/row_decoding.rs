//! Converts the rows of devices and push tokens.

use crate::store::accounts::JwtCheck;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::rows::{DeviceKind, DeviceRow, Platform, Presence, PushToken};
use crate::store::accounts::sql::{SqlResult, SqlRow, SqlValue};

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

/// Reads the push tokens of the phones that are signed in. The expiry of a JWT does not sign a phone out, because a
/// sleeping phone cannot present a new one.
pub(super) fn read_push_tokens(rows: Vec<SqlRow>, jwt_check: &JwtCheck) -> SqlResult<Vec<PushToken>> {
    let mut tokens = Vec::new();
    for mut row in rows {
        let platform = row.next(|value| Platform::from_name(&value.text()?))?;
        let token = row.next(SqlValue::text)?;
        let jwt_account = row.next(|value| Some(value.text()))?;
        let jwt_id = row.next(|value| Some(value.text()))?;
        if jwt_account.is_none_or(|account| jwt_check(&account, jwt_id.as_deref())) {
            tokens.push(PushToken { platform, token });
        }
    }
    Ok(tokens)
}
