-- Times and durations are in microseconds. A mode is x (exclusive), s (shared) or p<permits>-<limit>.

-- A transaction locks this row before it changes the name's holders or waiters, and only then reads the
-- clock. It locks several rows in order of name.
CREATE TABLE lock (
  name bytea PRIMARY KEY,
  last_token bigint, -- null until the first grant
  shedlock text      -- the ShedLock table that mirrors this lock
) WITH (fillfactor = 70);

-- No lower fillfactor: inserts would move on before a page is full enough to be pruned.
CREATE TABLE holder (
  name bytea,
  claim bytea,
  mode text NOT NULL,
  token bigint,
  since bigint,
  expires bigint NOT NULL,
  record bytea NOT NULL,
  PRIMARY KEY (name, claim)
);

CREATE TABLE waiter (
  name bytea,
  place bigint GENERATED ALWAYS AS IDENTITY, -- `enqueue` overrides it
  claim bytea NOT NULL,
  mode text NOT NULL,
  ttl bigint NOT NULL,
  tokens bigint NOT NULL,
  since bigint NOT NULL,
  alive_until bigint NOT NULL,
  channel text NOT NULL,   -- where its process listens, and perhaps its session: see `is_alive`
  attempt bigint NOT NULL, -- identifies its latest request; a hand-off echoes it
  record bytea NOT NULL,
  PRIMARY KEY (name, place),
  UNIQUE (name, claim)
);

-- A record from its owner onwards, or null if it has none. Long enough for any owner, even if escaped.
CREATE FUNCTION from_owner(record bytea) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
  SELECT substring(record FROM nullif(position('"owner":'::bytea IN record), 0) FOR 800)
$$;
CREATE INDEX ON waiter (from_owner(record)) WHERE from_owner(record) IS NOT NULL;

-- Claims that were withdrawn while a request may have been in flight.
CREATE TABLE tombstone (
  name bytea,
  claim bytea,
  expires bigint NOT NULL,
  PRIMARY KEY (name, claim)
);
CREATE INDEX ON tombstone (expires);

CREATE TABLE cleanup (
  is_only_row boolean PRIMARY KEY CHECK (is_only_row),
  after_name bytea NOT NULL,  -- where the next step starts
  token_floor bigint NOT NULL -- the largest token of any deleted lock
);

CREATE TYPE request AS (
  item integer, verb text, name bytea, claim bytea,
  -- acquire and revoke
  mode text, ttl bigint, tokens bigint, ballot bigint, record bytea,
  -- acquire, if the claim queues
  channel text, attempt bigint, alive_for bigint, queue_limit bigint,
  -- revoke
  victim bytea, victim_token bigint,
  -- release
  is_suspect boolean, is_waiting boolean
);

CREATE TYPE reply AS (
  item integer, outcome text, ahead bigint,
  -- The caller's hold, or one that blocks it. Null for a queued claim: as in the previous row.
  claim bytea, mode text, token bigint, remaining bigint, since bigint, record bytea,
  -- Instead of all the above: a hand-off, for the client to announce after the commit.
  channel text, message text
);

-- A lock, followed by its holders and waiters.
CREATE TYPE entry AS (
  kind text, name bytea, now bigint, waiters bigint, place bigint,
  claim bytea, mode text, token bigint, remaining bigint, since bigint, record bytea
);
