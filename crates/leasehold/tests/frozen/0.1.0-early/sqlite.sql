-- The dump of a database in which release 1 ran one command under the lock `a`.
PRAGMA journal_mode = WAL;
PRAGMA application_id = 1282623588;
PRAGMA user_version = 2;
PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE locks (
        name BLOB NOT NULL PRIMARY KEY,
        token INTEGER NOT NULL,
        claim BLOB,
        boot BLOB,
        expires INTEGER,
        lifeline BLOB,
        granted INTEGER,
        record TEXT
    , line INTEGER NOT NULL DEFAULT 0, spare INTEGER NOT NULL DEFAULT 0) STRICT, WITHOUT ROWID;
INSERT INTO locks VALUES(X'61',1798188409361142,NULL,X'00112233445566778899aabbccddeeff',26744933072,NULL,1798188409361142,NULL,0,0);
CREATE TABLE withdrawn (
        claim BLOB NOT NULL PRIMARY KEY,
        boot BLOB NOT NULL,
        until INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE queue (
        seq INTEGER PRIMARY KEY,
        name BLOB NOT NULL,
        claim BLOB NOT NULL,
        lifeline BLOB NOT NULL,
        bound INTEGER NOT NULL,
        ttl INTEGER NOT NULL,
        tokens INTEGER NOT NULL,
        since INTEGER NOT NULL,
        record TEXT NOT NULL
    ) STRICT;
CREATE TABLE waiting (
        lifeline BLOB NOT NULL PRIMARY KEY,
        boot BLOB NOT NULL,
        heard INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX queue_claim ON queue (name, claim);
CREATE INDEX queue_order ON queue (name, seq);
CREATE INDEX queue_lifeline ON queue (lifeline);
COMMIT;
