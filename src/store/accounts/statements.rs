//! The SQL of the account database, shared by SQLite and PostgreSQL.
//!
//! Invariants: columns are BIGINT or TEXT; a statement's parameters first appear in ascending order, because SQLite
//! numbers them by appearance; a released step of [`MIGRATIONS`] never changes.

use std::sync::LazyLock;

use crate::store::postgres::privilege_and_setting_checks::TableUse;

/// Step `n` upgrades schema `n` to `n + 1`. Schema 0 is an empty database.
pub(super) const MIGRATIONS: &[&str] = &[
    "
    CREATE TABLE account (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL UNIQUE
    );
    CREATE TABLE credential (
        id TEXT PRIMARY KEY,
        account TEXT NOT NULL,
        hash_start TEXT NOT NULL,
        hash TEXT NOT NULL,
        signed_in BIGINT NOT NULL,
        scope_rpc BIGINT NOT NULL,
        scope_read BIGINT NOT NULL,
        scope_write BIGINT NOT NULL
    );
    CREATE INDEX credential_by_hash ON credential (hash_start);
    CREATE TABLE device (
        id TEXT PRIMARY KEY,
        account TEXT NOT NULL,
        kind TEXT NOT NULL,
        name TEXT NOT NULL,
        relay_enabled BIGINT NOT NULL,
        forgotten BIGINT NOT NULL,
        visible BIGINT NOT NULL,
        project_directory TEXT,
        presence TEXT NOT NULL,
        last_seen_at_ms BIGINT,
        presences BIGINT NOT NULL
    );
    CREATE INDEX device_by_account ON device (account, forgotten, id);
    CREATE TABLE presence_history (
        device TEXT NOT NULL,
        number BIGINT NOT NULL,
        at_ms BIGINT NOT NULL,
        presence TEXT NOT NULL,
        PRIMARY KEY (device, number)
    );
    CREATE TABLE push_token (
        device TEXT PRIMARY KEY,
        hash TEXT NOT NULL UNIQUE,
        platform TEXT NOT NULL,
        token TEXT NOT NULL
    );
    CREATE TABLE revoked (
        number BIGINT PRIMARY KEY,
        account TEXT NOT NULL,
        credential TEXT NOT NULL
    );
    CREATE TABLE revocations (number BIGINT NOT NULL);
    INSERT INTO revocations VALUES (0);
",
    // `account.epoch` rises whenever a device is deleted, and a credential records the epoch in which it was issued.
    // That orders the two without comparing clocks. Existing credentials count as older than existing deletions.
    //
    // A push token is active while `push_token.credential` is valid. NULL means that the credential is not known.
    //
    // `used_jwt` lists the unexpired JWTs that have signed in. One without a credential has been revoked.
    "
    ALTER TABLE account ADD COLUMN epoch BIGINT NOT NULL DEFAULT 1;
    ALTER TABLE credential ADD COLUMN epoch BIGINT NOT NULL DEFAULT 0;
    ALTER TABLE credential ADD COLUMN issued_at_ms BIGINT;
    ALTER TABLE credential ADD COLUMN expires_at_ms BIGINT;
    CREATE INDEX credential_by_account ON credential (account, id);
    CREATE TABLE device_deletion (
        account TEXT NOT NULL,
        device TEXT NOT NULL,
        epoch BIGINT NOT NULL,
        PRIMARY KEY (account, device)
    );
    INSERT INTO device_deletion SELECT account, id, 1 FROM device WHERE forgotten = 1;
    CREATE TABLE token_use (
        credential TEXT NOT NULL,
        device TEXT NOT NULL,
        PRIMARY KEY (credential, device)
    );
    CREATE INDEX token_use_by_device ON token_use (device);
    ALTER TABLE push_token ADD COLUMN credential TEXT;
    UPDATE push_token SET credential = '' WHERE NOT EXISTS (SELECT 1 FROM device d
        JOIN credential c ON c.account = d.account WHERE d.id = push_token.device AND c.signed_in = 1);
    CREATE TABLE used_jwt (credential TEXT PRIMARY KEY, expires_at_ms BIGINT NOT NULL);
    CREATE INDEX used_jwt_by_expiry ON used_jwt (expires_at_ms);
",
    // A JWT's credential has an empty `hash`. It outlives its expiry while a push token depends on it.
    //
    // The relay first sees a JWT some time after it was issued, so epochs alone cannot order it and a deletion or
    // revocation. `deleted_at_ms` and `jwt_cutoff` are compared with the JWT's `iat`. A cutoff is keyed by the hash of
    // the account's name, because it outlives the account.
    "
    ALTER TABLE credential ADD COLUMN jwt_id TEXT;
    ALTER TABLE device_deletion ADD COLUMN deleted_at_ms BIGINT;
    CREATE TABLE jwt_cutoff (name_hash TEXT PRIMARY KEY, at_ms BIGINT NOT NULL);
    CREATE INDEX push_token_by_credential ON push_token (credential);
",
];

/// Every table, with the privileges that the relay needs in PostgreSQL.
pub(super) const TABLES: &[TableUse] = &[
    ("accounts_schema", "SELECT"),
    ("account", "SELECT INSERT UPDATE DELETE"),
    ("credential", "SELECT INSERT UPDATE DELETE"),
    ("device", "SELECT INSERT UPDATE DELETE"),
    ("device_deletion", "SELECT INSERT UPDATE DELETE"),
    ("jwt_cutoff", "SELECT INSERT UPDATE"),
    ("presence_history", "SELECT INSERT DELETE"),
    ("push_token", "SELECT INSERT UPDATE DELETE"),
    ("revocations", "SELECT UPDATE"),
    ("revoked", "SELECT INSERT DELETE"),
    ("token_use", "SELECT INSERT DELETE"),
    ("used_jwt", "SELECT INSERT DELETE"),
];

/// The number of ids that [`VALID_CREDENTIALS`] takes.
pub(super) const RECHECK_BATCH: usize = 200;

/// Selects the id and expiry of those given credentials that are valid at time `$1` or are JWTs.
pub(super) static VALID_CREDENTIALS: LazyLock<String> = LazyLock::new(|| {
    let ids: Vec<String> = (0..RECHECK_BATCH).map(|index| format!("${}", index + 2)).collect();
    let found = "SELECT id, expires_at_ms FROM credential WHERE (coalesce(expires_at_ms > $1, TRUE) OR hash = '')";
    format!("{found} AND id IN ({})", ids.join(","))
});

/// Selects the first `$3` rows of [`PUSH_TOKENS`].
pub(super) static FIRST_PUSH_TOKENS: LazyLock<String> = LazyLock::new(|| format!("{PUSH_TOKENS} LIMIT $3"));

/// Deletes account `$1` and its devices, after its credentials were revoked.
pub(super) const DELETE_ACCOUNT: &[&str] = &[
    "DELETE FROM push_token WHERE device IN (SELECT id FROM device WHERE account = $1)",
    "DELETE FROM presence_history WHERE device IN (SELECT id FROM device WHERE account = $1)",
    "DELETE FROM device_deletion WHERE account = $1",
    "DELETE FROM device WHERE account = $1",
    "DELETE FROM account WHERE id = $1",
];

/// Erases the deleted device `$1`, so that another account can use its id.
pub(super) const ERASE_DEVICE: &[&str] =
    &["DELETE FROM presence_history WHERE device = $1", "DELETE FROM device WHERE id = $1 AND forgotten = 1"];

/// Deletes the credentials of account `$1` that have expired by time `$2`. A JWT is deleted only if it expired by time
/// `$3` and no push token depends on it.
pub(super) const PURGE_EXPIRED: &[&str] = &[
    "DELETE FROM token_use WHERE credential IN (SELECT id FROM credential WHERE account = $1 AND expires_at_ms <= $2
        AND (hash <> '' OR (expires_at_ms <= $3
            AND NOT EXISTS (SELECT 1 FROM push_token p WHERE p.credential = credential.id))))",
    "DELETE FROM credential WHERE account = $1 AND expires_at_ms <= $2
        AND (hash <> '' OR (expires_at_ms <= $3
            AND NOT EXISTS (SELECT 1 FROM push_token p WHERE p.credential = credential.id)))",
];

/// Creates the table of applied migrations.
pub(super) const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS accounts_schema (step BIGINT PRIMARY KEY)";
pub(super) const SCHEMA_STEPS: &str = "SELECT count(*) FROM accounts_schema";
pub(super) const SCHEMA_STEP: &str = "INSERT INTO accounts_schema VALUES ($1)";

/// Puts the columns that `read_device_row` reads between two SQL fragments.
macro_rules! device {
    ($before:literal, $behind:literal) => {
        concat!(
            $before,
            " id, account, kind, name, relay_enabled, forgotten, visible, project_directory, presence, last_seen_at_ms ",
            $behind
        )
    };
}

/// Declares the statements, and lists them for a test.
macro_rules! statements {
    ($($name:ident = $text:expr;)+) => {
        $(pub(super) const $name: &str = $text;)+

        #[cfg(test)]
        const ALL: &[&str] = &[$($name),+];
    };
}

statements! {
    ADD_ACCOUNT = "INSERT INTO account (id, name) VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING id";
    ACCOUNT = "SELECT id FROM account WHERE name = $1";
    ACCOUNTS = "SELECT id, name FROM account WHERE name > $1 ORDER BY name LIMIT $2";
    // Holds the row until the commit, so that no other process issues a credential meanwhile.
    LOCK_ACCOUNT = "UPDATE account SET epoch = epoch WHERE id = $1 RETURNING epoch";
    NEXT_EPOCH = "UPDATE account SET epoch = epoch + 1 WHERE id = $1 RETURNING epoch";

    ADD_CREDENTIAL = "INSERT INTO credential
        (id, account, hash_start, hash, signed_in, scope_rpc, scope_read, scope_write, epoch, issued_at_ms, expires_at_ms)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
    CREDENTIAL_ACCOUNT = "SELECT account FROM credential WHERE id = $1";
    SET_JWT_ID = "UPDATE credential SET jwt_id = $1 WHERE id = $2";
    ADD_JWT_CUTOFF = "INSERT INTO jwt_cutoff VALUES ($1, $2) ON CONFLICT (name_hash) DO UPDATE SET at_ms = excluded.at_ms";
    JWT_CUTOFF = "SELECT at_ms FROM jwt_cutoff WHERE name_hash = $1 AND at_ms >= $2";
    FIRST_DELETION_SINCE = "SELECT epoch FROM device_deletion WHERE account = $1 AND deleted_at_ms >= $2
        ORDER BY epoch LIMIT 1";
    ADD_USED_JWT = "INSERT INTO used_jwt VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING credential";
    PURGE_USED_JWTS = "DELETE FROM used_jwt WHERE expires_at_ms <= $1";
    CREDENTIALS_BY_HASH_START = "SELECT hash, account, id, scope_rpc, scope_read, scope_write, signed_in
        FROM credential WHERE hash_start = $1 AND coalesce(expires_at_ms > $2, TRUE)";
    CREDENTIAL = "SELECT id FROM credential WHERE id = $1 AND signed_in = $2";
    CREDENTIALS = "SELECT id, scope_rpc, scope_read, scope_write, issued_at_ms, expires_at_ms FROM credential
        WHERE account = $1 AND signed_in = $2 AND (coalesce(expires_at_ms > $3, TRUE)
            OR (hash = '' AND EXISTS (SELECT 1 FROM push_token p WHERE p.credential = credential.id)))
        AND id > $4 ORDER BY id LIMIT $5";
    // No row if the credential is invalid. Otherwise 1 if it was issued before the device was last deleted.
    PREDATES_DELETION = "SELECT (SELECT count(*) FROM device_deletion d
            WHERE d.account = c.account AND d.device = $1 AND d.epoch > c.epoch)
        FROM credential c WHERE id = $2 AND coalesce(expires_at_ms > $3, TRUE)";
    END_CREDENTIAL = "DELETE FROM credential WHERE id = $1 RETURNING account, signed_in";
    END_ALL_CREDENTIALS = "DELETE FROM credential WHERE account = $1 RETURNING id";

    ADD_USE = "INSERT INTO token_use (device, credential)
        SELECT $1, id FROM credential WHERE id = $2 AND signed_in = 1 ON CONFLICT DO NOTHING";
    EXCLUSIVE_TOKENS = "SELECT credential FROM token_use u WHERE device = $1
        AND NOT EXISTS (SELECT 1 FROM token_use o WHERE o.credential = u.credential AND o.device <> u.device)";
    DEVICE_TOKENS = "SELECT id FROM token_use u JOIN credential c ON c.id = u.credential
        WHERE u.device = $1 AND coalesce(expires_at_ms > $2, TRUE) ORDER BY id";
    TOKEN_DEVICES = device!("SELECT", "FROM token_use u JOIN device d ON d.id = u.device
        WHERE u.credential = $1 ORDER BY id");
    UNATTRIBUTED_JWTS = "SELECT id FROM credential c WHERE account = $1 AND hash = '' AND expires_at_ms > $2
        AND NOT EXISTS (SELECT 1 FROM token_use u WHERE u.credential = c.id)";
    UNEXPIRED_CREDENTIALS = "SELECT id FROM credential
        WHERE account = $1 AND signed_in = $2 AND coalesce(expires_at_ms > $3, TRUE) ORDER BY id";
    DROP_DEVICE_USES = "DELETE FROM token_use WHERE device = $1";
    DROP_TOKEN_USES = "DELETE FROM token_use WHERE credential = $1";
    DROP_ACCOUNT_USES = "DELETE FROM token_use WHERE credential IN (SELECT id FROM credential WHERE account = $1)";

    // The row stays locked until the commit, so numbers rise in commit order.
    COUNT_REVOCATION = "UPDATE revocations SET number = number + $1 RETURNING number";
    ADD_REVOKED = "INSERT INTO revoked (number, account, credential) VALUES ($1, $2, $3)";
    DROP_REVOKED = "DELETE FROM revoked WHERE number <= $1";
    // An entry in URN form is a device that a command deleted. An older relay reads it as an unknown credential.
    REVOKED = "SELECT number, account, credential FROM revoked
        WHERE number > $1 AND credential NOT LIKE 'urn:%' ORDER BY number";
    DELETED_DEVICES = "SELECT number, account, credential FROM revoked
        WHERE number > $1 AND credential LIKE 'urn:%' ORDER BY number";
    REVOCATIONS = "SELECT number FROM revocations";
    ADD_ALL_REVOKED = "INSERT INTO revoked (number, account, credential)
        SELECT $1 + row_number() OVER (), account, id FROM credential WHERE account = $2";
    EMPTY_WRITE = "UPDATE revocations SET number = number WHERE FALSE";

    ADD_DELETION = "INSERT INTO device_deletion (account, device, epoch, deleted_at_ms) VALUES ($1, $2, $3, $4)
        ON CONFLICT (account, device) DO UPDATE SET epoch = excluded.epoch, deleted_at_ms = excluded.deleted_at_ms";
    // The first column is the result of PREDATES_DELETION, or NULL. One statement saves a round trip.
    REGISTRATION = device!("SELECT (SELECT (SELECT count(*) FROM device_deletion d
            WHERE d.account = c.account AND d.device = $1 AND d.epoch > c.epoch)
        FROM credential c WHERE c.id = $2 AND coalesce(expires_at_ms > $3, TRUE)),",
        "FROM (SELECT 1) AS one LEFT JOIN device ON id = $1");
    DEVICES = device!("SELECT", "FROM device WHERE account = $1 AND forgotten = 0 ORDER BY id");
    // The first `$3` rows of DEVICES. A row whose directory is longer than `$1` has neither the id nor the directory.
    FIRST_DEVICES = "SELECT CASE WHEN length(project_directory) > $1 THEN NULL ELSE id END,
            account, kind, name, relay_enabled, forgotten, visible,
            CASE WHEN length(project_directory) <= $1 THEN project_directory END, presence, last_seen_at_ms
        FROM device WHERE account = $2 AND forgotten = 0 ORDER BY id LIMIT $3";
    DEVICE = device!("SELECT", "FROM device WHERE id = $1");
    COUNT_DEVICES = "SELECT count(*) FROM device WHERE account = $1 AND forgotten = 0";
    ADD_DEVICE = device!("INSERT INTO device
        (id, account, kind, name, relay_enabled, forgotten, visible, presence, presences)
        VALUES ($1, $2, $3, $4, 1, 0, 1, 'offline', 0) RETURNING", "");
    SAVE_DEVICE = device!("UPDATE device SET name = $1, forgotten = 0 WHERE id = $2 AND account = $3 RETURNING", "");
    CHANGE_DEVICE = device!("UPDATE device
        SET name = coalesce($1, name), relay_enabled = coalesce($2, relay_enabled)
        WHERE id = $3 AND account = $4 AND forgotten = 0 RETURNING", "");
    FORGET_DEVICE = "UPDATE device SET forgotten = 1, presence = 'offline'
        WHERE id = $1 AND account = $2 AND forgotten = 0 RETURNING id";

    SAVE_VISIBLE = "UPDATE device SET visible = $1 WHERE id = $2 AND account = $3 AND forgotten = 0 RETURNING id";
    SAVE_DIRECTORY = "UPDATE device SET project_directory = $1
        WHERE id = $2 AND account = $3 AND forgotten = 0 RETURNING id";
    SAVE_PRESENCE = "UPDATE device SET presence = $1, last_seen_at_ms = $2, presences = presences + 1
        WHERE id = $3 AND account = $4 AND forgotten = 0 RETURNING presences";
    ADD_PRESENCE = "INSERT INTO presence_history (device, number, at_ms, presence) VALUES ($1, $2, $3, $4)";
    DROP_PRESENCES = "DELETE FROM presence_history WHERE device = $1 AND number <= $2";
    ALL_OFFLINE = "UPDATE device SET presence = 'offline' WHERE presence <> 'offline'";

    PHONE = "SELECT id FROM device WHERE id = $1 AND account = $2 AND forgotten = 0 AND kind = 'mobile'";
    DROP_PUSH_TOKENS = "DELETE FROM push_token WHERE device = $1 OR hash = $2";
    ADD_PUSH_TOKEN = "INSERT INTO push_token (device, hash, platform, token) VALUES ($1, $2, $3, $4)";
    DROP_PUSH_TOKEN = "DELETE FROM push_token WHERE device = $1";
    DROP_DEAD_PUSH_TOKEN = "DELETE FROM push_token WHERE hash = $1";
    BIND_PUSH_TOKEN = "UPDATE push_token SET credential = $1 WHERE device = $2 AND coalesce(credential <> $1, TRUE)
        AND NOT EXISTS (SELECT 1 FROM credential WHERE id = $1 AND signed_in = 0)";
    SUSPEND_UNBOUND_PUSH_TOKENS = "UPDATE push_token SET credential = ''
        WHERE credential IS NULL AND device IN (SELECT id FROM device WHERE account = $1)";
    // Suspends pushes to the phones that may have obtained the JWT `$1` by refreshing the JWT that their pushes depend
    // on. If the relay has seen devices use `$1`, only those are affected.
    SUSPEND_PUSH_TOKENS_OF_EARLIER_JWTS = "UPDATE push_token SET credential = ''
        WHERE credential IN (SELECT earlier.id FROM credential c JOIN credential earlier ON earlier.account = c.account
            WHERE c.id = $1 AND c.hash = '' AND earlier.hash = '' AND earlier.issued_at_ms <= c.issued_at_ms)
        AND (device IN (SELECT device FROM token_use WHERE credential = $1)
            OR NOT EXISTS (SELECT 1 FROM token_use WHERE credential = $1))";
    SUSPEND_PUSH_TOKENS_OF_EXPIRED_JWTS = "UPDATE push_token SET credential = ''
        WHERE credential IN (SELECT id FROM credential WHERE hash = '' AND expires_at_ms <= $1)";
    // The third column is the account's name if the phone signed in with a JWT, and otherwise NULL.
    PUSH_TOKENS = "SELECT platform, token, CASE WHEN c.hash = '' THEN a.name END, c.jwt_id
        FROM push_token p JOIN device d ON d.id = p.device JOIN account a ON a.id = d.account
        LEFT JOIN credential c ON c.id = p.credential
        WHERE d.account = $1 AND relay_enabled = 1 AND (p.credential IS NULL OR c.hash = ''
            OR (c.id IS NOT NULL AND coalesce(c.expires_at_ms > $2, TRUE)))
        ORDER BY d.id";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_privileges_cover_every_write_statement() {
        for statement in ALL.iter().chain(DELETE_ACCOUNT).chain(ERASE_DEVICE).chain(PURGE_EXPIRED) {
            let words: Vec<_> = statement.split_whitespace().collect();
            let (["UPDATE", table, ..] | ["INSERT" | "DELETE", _, table, ..]) = words[..] else { continue };
            let (_, privileges) = TABLES.iter().find(|(name, _)| *name == table).expect(statement);
            assert!(privileges.contains(words[0]), "{statement}");
            assert!(privileges.contains("UPDATE") || !statement.contains("DO UPDATE"), "{statement}");
        }
    }

    #[test]
    fn sql_placeholders_first_appear_in_numeric_order() {
        for statement in ALL.iter().chain([&SCHEMA_STEP]) {
            let named = statement
                .split('$')
                .skip(1)
                .map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse::<u32>().unwrap());
            named.fold(0, |highest, number| {
                assert!((1..=highest + 1).contains(&number), "{statement}");
                highest.max(number)
            });
        }
    }
}
