-- A dump of accounts written by aep-relay 0.1.0, which ran the same SQL on SQLite and PostgreSQL.
-- The secrets of this test data:
-- token: FTyFgVDTQIF-GHa_kl_q5jdqIqo9YcP42twyBjqHBQ0
-- key: TKhgMFLgdF9uhRUpcfIDd35aaSESye7LO17ayuuJiCQ
BEGIN TRANSACTION;
CREATE TABLE account (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL UNIQUE
    );
INSERT INTO "account" VALUES('0c2700b3-200c-42bc-942c-572c04823226','ann');
INSERT INTO "account" VALUES('a55430e5-1b85-47ca-b56b-63b51adb745d','bob');
CREATE TABLE accounts_schema (step BIGINT PRIMARY KEY);
INSERT INTO "accounts_schema" VALUES(1);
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
INSERT INTO "credential" VALUES('4ab9d09b-7f72-4f0b-8ddc-2c8ca166970f','0c2700b3-200c-42bc-942c-572c04823226','e820be365fc76cde','e820be365fc76cdece0a19894d8971adf406c5a262f1c74e326cf00ec602d41c',1,1,1,1);
INSERT INTO "credential" VALUES('543bd3c6-c283-4c17-b945-219f3c30f358','0c2700b3-200c-42bc-942c-572c04823226','34d5e8c613ab35e7','34d5e8c613ab35e790e1becba0cb3a715de8789100a528b1080f68381a77b93b',0,0,1,0);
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
INSERT INTO "device" VALUES('00000000-0000-4000-8000-000000000001','0c2700b3-200c-42bc-942c-572c04823226','desktop','büro',1,0,1,NULL,'offline',NULL,0);
INSERT INTO "device" VALUES('00000000-0000-4000-8000-000000000002','0c2700b3-200c-42bc-942c-572c04823226','mobile','phone',1,0,1,NULL,'offline',NULL,0);
INSERT INTO "device" VALUES('00000000-0000-4000-8000-000000000003','0c2700b3-200c-42bc-942c-572c04823226','mobile','lost',1,1,1,NULL,'offline',NULL,0);
INSERT INTO "device" VALUES('00000000-0000-4000-8000-000000000004','a55430e5-1b85-47ca-b56b-63b51adb745d','mobile','signed out',1,0,1,NULL,'offline',NULL,0);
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
INSERT INTO "push_token" VALUES('00000000-0000-4000-8000-000000000002','2a404f13303c135e5963b7e20994779a9450341d2a3b012c0d4eb802e07ed6e7','ios','push-2');
INSERT INTO "push_token" VALUES('00000000-0000-4000-8000-000000000004','a1fd5962338770aa903a2d177fa367af54e4244366c49a0e75aa616cbd32264b','ios','push-4');
CREATE TABLE revocations (number BIGINT NOT NULL);
INSERT INTO "revocations" VALUES(1);
CREATE TABLE revoked (
        number BIGINT PRIMARY KEY,
        account TEXT NOT NULL,
        credential TEXT NOT NULL
    );
INSERT INTO "revoked" VALUES(1,'a55430e5-1b85-47ca-b56b-63b51adb745d','a8c34350-2ab5-4ffc-9d9e-ff63d811c1f2');
CREATE INDEX credential_by_hash ON credential (hash_start);
CREATE INDEX device_by_account ON device (account, forgotten, id);
COMMIT;
