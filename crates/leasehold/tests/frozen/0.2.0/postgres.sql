-- Creates or upgrades Leasehold's schema. It can be run repeatedly and concurrently.
-- It gives the user of the store's URL the privileges that it lacks. For any other role, also run:
--   GRANT USAGE ON SCHEMA "leasehold" TO the_role;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "leasehold" TO the_role;
--   GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA "leasehold" TO the_role;
DO $install$
DECLARE
  callers_path text := current_setting('search_path');
  entry_point oid;
  existing record;
  caller text;
  missing record;
BEGIN
PERFORM pg_advisory_xact_lock(hashtext('leasehold'), hashtext('leasehold'));
-- CREATE SCHEMA IF NOT EXISTS needs the privilege to create schemas even if this one exists.
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'leasehold') THEN
  CREATE SCHEMA "leasehold";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'leasehold' AND tablename = 'leasehold_version') THEN
  IF EXISTS (SELECT FROM pg_publication WHERE puballtables) THEN
    RAISE WARNING 'a publication is FOR ALL TABLES, so it includes the tables of the schema leasehold'
      USING HINT = 'Its subscribers stop until they have these tables too.';
  END IF;
  CREATE TABLE "leasehold".leasehold_version (version integer PRIMARY KEY);
END IF;
SET LOCAL search_path = "leasehold", pg_temp;

-- What is installed is read from the catalog, because a dump of the schema or a TRUNCATE leaves no rows.
SELECT p.oid INTO entry_point FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
  WHERE nspname = 'leasehold' AND proname = 'submit' AND oidvectortypes(proargtypes) = 'json, regclass';
IF NOT EXISTS (SELECT FROM leasehold_version WHERE version > 1) THEN

IF entry_point IS NULL AND NOT EXISTS (SELECT FROM leasehold_version) THEN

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

-- Users call raise_fence in their own transactions, which may stay open for long. So it touches no other
-- table, and the store never touches this one.

-- Never cleaned up: without its row, a name accepts any token.
CREATE TABLE fence (
  name bytea PRIMARY KEY CONSTRAINT name_has_1_to_512_bytes CHECK (length(name) BETWEEN 1 AND 512),
  token bigint NOT NULL CONSTRAINT token_is_in_range CHECK (token >= 0 AND token < 1::bigint << 53)
) WITH (fillfactor = 70);

-- Returns the token, and keeps the row locked until the transaction ends. Not STRICT: a null must fail.
CREATE FUNCTION raise_fence(lock_name bytea, token bigint)
RETURNS bigint LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
  newest bigint;
BEGIN
  -- An equal token is written too. Otherwise a successor at REPEATABLE READ could continue with a snapshot
  -- that lacks this transaction's writes.
  INSERT INTO fence VALUES (lock_name, token)
    ON CONFLICT (name) DO UPDATE SET token = greatest(fence.token, excluded.token)
    RETURNING fence.token INTO STRICT newest;
  IF newest > token THEN
    -- Clients read the newest token from the end of the message.
    RAISE 'fencing token % is stale: the resource has seen %', token, newest
      USING ERRCODE = 'LH001', HINT = 'Roll back, acquire the lock again and start over.';
  END IF;
  RETURN token;
END $$;

-- String literals select this one. A cast to bytea would interpret their backslashes.
CREATE FUNCTION raise_fence(lock_name text, token bigint)
RETURNS bigint LANGUAGE sql SET search_path FROM CURRENT AS $$
  SELECT raise_fence(convert_to(lock_name, 'UTF8'), token)
$$;

END IF;
IF coalesce(substring(obj_description(entry_point, 'pg_proc') FROM '^Revision (\d+)')::integer, 1) < 7
THEN

-- The rules of one lock. The caller has locked its row and deleted its expired holders.

CREATE OR REPLACE FUNCTION clock() RETURNS bigint LANGUAGE sql AS $$
  SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint
$$;

CREATE OR REPLACE FUNCTION seconds(count bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT count * 1000000
$$;

-- A heartbeat lasts at most 7.5 s. Without the upper bound, a clock set back would keep dead waiters alive.
CREATE OR REPLACE FUNCTION is_alive(alive_until bigint, now bigint) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT alive_until > now AND alive_until <= now + seconds(10)
$$;

-- Returns false only if a waiter's session is known to have closed. A direct session appends its process id
-- to the channel of its waiters, and holds an advisory lock on that id until it ends.
CREATE OR REPLACE FUNCTION is_alive(channel text) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  pid integer := nullif(split_part(channel, ' ', 2), '')::integer;
BEGIN
  IF pid IS NULL OR pid = pg_backend_pid()
     OR NOT has_function_privilege('pg_try_advisory_xact_lock_shared(integer, integer)', 'EXECUTE') THEN
    RETURN true;
  END IF;
  RETURN NOT pg_try_advisory_xact_lock_shared(1279817587, pid);
END $$;

-- Works like `is_alive(channel)`, but also returns true for a waiter that was last heard of before the server
-- started: a session that ended with the previous server says nothing about its process. A waiter was last
-- heard of `store::alive_for(ttl)` before `alive_until`. A start time in the future is ignored, because it
-- shows that the clock was set back.
CREATE OR REPLACE FUNCTION is_alive(channel text, alive_until bigint, ttl bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  started bigint;
BEGIN
  IF is_alive(channel) THEN RETURN true; END IF;
  IF NOT has_function_privilege('pg_postmaster_start_time()', 'EXECUTE') THEN RETURN false; END IF;
  started := (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint;
  RETURN alive_until - least(greatest(ttl, 9000), seconds(9)) * 5 / 6 < started AND started <= clock();
END $$;

CREATE OR REPLACE FUNCTION permits(mode text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN mode LIKE 'p%' THEN split_part(substr(mode, 2), '-', 1)::bigint ELSE 0 END
$$;

-- Returns whether a claim with `mode` is compatible with the holders. `held` is the mode of any holder, and
-- `taken` is the sum of their permits.
CREATE OR REPLACE FUNCTION can_join(mode text, held text, taken bigint) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE
    WHEN held IS NULL THEN true
    WHEN mode LIKE 'p%' AND held LIKE 'p%' THEN taken + permits(mode) <= split_part(mode, '-', 2)::bigint
    ELSE mode = 's' AND held = 's'
  END
$$;

-- Makes this transaction wait for the disk and for synchronous standbys, whatever the role's setting. Only
-- the setting remote_apply is stronger, and it is never changed. If the wait for the standbys is cancelled,
-- the commit succeeds with a warning, which the client must receive.
CREATE OR REPLACE FUNCTION require_flush() RETURNS text LANGUAGE sql AS $$
  SELECT concat(set_config('client_min_messages', 'warning', true),
                CASE WHEN current_setting('synchronous_commit') <> 'remote_apply'
                     THEN set_config('synchronous_commit', 'on', true) END)
$$;

CREATE OR REPLACE FUNCTION answer(item integer, outcome text, h holder = NULL, now bigint = NULL, ahead bigint = NULL)
RETURNS reply LANGUAGE sql IMMUTABLE AS $$
  SELECT ROW(item, outcome, ahead, h.claim, h.mode, h.token, h.expires - now, h.since,
             CASE WHEN outcome <> 'granted' THEN h.record END, NULL, NULL)::reply
$$;

-- Returns the request's ballot if it is acceptable, or else null.
CREATE OR REPLACE FUNCTION accepted_ballot(r request, now bigint) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
  IF r.ballot IS NULL OR r.ballot > now + seconds(3600) THEN RETURN NULL; END IF;
  RETURN (SELECT r.ballot FROM lock WHERE name = r.name AND r.ballot >
            coalesce(last_token, greatest((SELECT token_floor FROM cleanup), now - seconds(3600))));
END $$;

-- Reserves `count` tokens and returns the first. Every grant passes through here.
CREATE OR REPLACE FUNCTION issue_tokens(lock_name bytea, ballot bigint, count bigint, now bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  last bigint;
BEGIN
  PERFORM require_flush();
  UPDATE lock SET last_token = count - 1 +
      coalesce(ballot, greatest(coalesce(last_token, (SELECT token_floor FROM cleanup)) + 1, now))
    WHERE name = lock_name RETURNING last_token INTO STRICT last;
  IF last >= 1::bigint << 53 THEN
    RAISE 'the fencing tokens of this lock are used up' USING HINT = 'check the clock of the server';
  END IF;
  RETURN last - count + 1;
END $$;

CREATE OR REPLACE FUNCTION grant_to(r request, granted_mode text, now bigint) RETURNS holder LANGUAGE plpgsql AS $$
DECLARE
  token bigint := issue_tokens(r.name, accepted_ballot(r, now), r.tokens, now);
  hold holder := ROW(r.name, r.claim, granted_mode, token, now, now + r.ttl, r.record);
BEGIN
  INSERT INTO holder VALUES (hold.*);
  RETURN hold;
END $$;

-- Makes the waiters holders, and returns their notifications. All tokens are reserved at once, because within
-- a transaction each update of a row is slower than the previous one.
CREATE OR REPLACE FUNCTION hand_off(waiters waiter[], now bigint, OUT notices reply[]) LANGUAGE plpgsql STRICT AS $$
DECLARE
  token bigint := issue_tokens((waiters[1]).name, NULL, (SELECT sum(tokens) FROM unnest(waiters))::bigint, now);
  w waiter;
  notice reply;
BEGIN
  FOREACH w IN ARRAY waiters LOOP
    w.ttl := least(w.ttl, seconds(30)); -- The first lease is short, because the waiter may have just died.
    INSERT INTO holder VALUES (w.name, w.claim, w.mode, token, now, now + w.ttl, w.record);
    notice.channel := split_part(w.channel, ' ', 1);
    notice.message := concat_ws(' ', encode(w.claim, 'hex'), token, w.ttl, w.attempt);
    notices := array_append(notices, notice);
    token := token + w.tokens;
  END LOOP;
END $$;

-- Admits waiters in order, up to the first live one that is incompatible with the holders. A caller that is
-- not queued comes after all of them. `granted` is the caller's hold, if it was admitted.
CREATE OR REPLACE FUNCTION admit(lock_name bytea, now bigint, caller request = NULL,
                      OUT hand_offs reply[], OUT granted holder) LANGUAGE plpgsql AS $$
DECLARE
  held text;
  taken bigint := 0;
  queued record;
  w waiter;
  is_waiting boolean;
  is_blocked boolean := false;
  admitted waiter[];
BEGIN
  -- ShedLock's empty claim comes first. All other holders have the same kind of mode.
  SELECT mode INTO held FROM holder WHERE name = lock_name ORDER BY claim LIMIT 1;
  IF held LIKE 'p%' THEN SELECT sum(permits(mode)) INTO taken FROM holder WHERE name = lock_name; END IF;
  FOR queued IN SELECT ctid, waiter FROM waiter WHERE name = lock_name ORDER BY place LOOP
    w := queued.waiter;
    is_waiting := is_alive(w.alive_until, now) OR w.claim IS NOT DISTINCT FROM caller.claim;
    -- A disconnected waiter keeps its place, in case its process reconnects, as the caller's may just have done.
    CONTINUE WHEN is_waiting AND held IS DISTINCT FROM 'x' AND w.claim IS DISTINCT FROM caller.claim
      AND split_part(w.channel, ' ', 1) IS DISTINCT FROM caller.channel
      AND NOT is_alive(w.channel, w.alive_until, w.ttl);
    is_blocked := held IS NOT DISTINCT FROM 'x' OR is_waiting AND NOT can_join(w.mode, held, taken);
    EXIT WHEN is_blocked;
    -- Delete the row by `ctid`, not by its key: after a vacuum of the empty table, the planner may search the
    -- other index by name alone.
    DELETE FROM waiter WHERE ctid = queued.ctid;
    CONTINUE WHEN NOT is_waiting;
    IF w.claim = caller.claim THEN
      hand_offs := hand_off(admitted, now);
      admitted := NULL;
      granted := grant_to(caller, w.mode, now);
    ELSE
      admitted := array_append(admitted, w);
    END IF;
    held := w.mode;
    taken := taken + permits(w.mode);
  END LOOP;
  hand_offs := hand_offs || hand_off(admitted, now);
  IF is_blocked THEN RETURN; END IF;
  IF caller.claim IS NOT NULL AND granted.claim IS NULL AND can_join(caller.mode, held, taken) THEN
    granted := grant_to(caller, caller.mode, now);
  END IF;
END $$;

-- Returns the holder that waiters are shown, so that they know when to check again. A ShedLock holder takes
-- precedence, because it makes the waiters poll.
CREATE OR REPLACE FUNCTION first_to_expire(lock_name bytea) RETURNS holder LANGUAGE plpgsql AS $$
DECLARE
  hold holder;
BEGIN
  SELECT * INTO hold FROM holder WHERE name = lock_name ORDER BY claim <> '', expires LIMIT 1;
  RETURN hold;
END $$;

-- Queue positions are counted only up to this limit, so that their cost does not grow with the queue.
CREATE OR REPLACE FUNCTION max_ahead() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT 1000::bigint
$$;

-- Adds a claim to the queue. A resent claim keeps its place. Dead waiters do not count towards the limit.
-- Waiters that died over a minute ago are deleted, or they would pile up under a lock that is never released.
CREATE OR REPLACE FUNCTION enqueue(r request, now bigint) RETURNS reply LANGUAGE plpgsql AS $$
DECLARE
  own_place bigint;
  ahead bigint;
  long_dead bigint[];
BEGIN
  -- A direct session takes an advisory lock, from which `is_alive` can tell that it is still open.
  IF current_setting('leasehold.is_direct', true) = 'on'
     AND has_function_privilege('pg_try_advisory_lock(integer, integer)', 'EXECUTE') THEN
    IF pg_try_advisory_lock(1279817587, pg_backend_pid()) THEN r.channel := r.channel || ' ' || pg_backend_pid(); END IF;
  END IF;
  UPDATE waiter SET alive_until = now + r.alive_for, channel = r.channel, attempt = r.attempt
    WHERE name = r.name AND claim = r.claim RETURNING place INTO own_place;
  SELECT count(*), array_agg(place) FILTER (WHERE abs(alive_until - now) > seconds(60)) INTO ahead, long_dead
    FROM (SELECT place, alive_until FROM waiter WHERE name = r.name ORDER BY place
            LIMIT greatest(max_ahead(), r.queue_limit)) front
    WHERE own_place IS NULL OR place < own_place;
  IF own_place IS NULL THEN
    IF ahead >= r.queue_limit THEN
      DELETE FROM waiter WHERE name = r.name AND NOT is_alive(alive_until, now);
      SELECT count(*) INTO ahead FROM waiter WHERE name = r.name;
      IF ahead >= r.queue_limit THEN RETURN answer(r.item, 'queue full', ahead => ahead); END IF;
    ELSIF long_dead IS NOT NULL THEN
      DELETE FROM waiter WHERE name = r.name AND place = ANY (long_dead);
      ahead := ahead - cardinality(long_dead);
    END IF;
    -- The place comes from the clock, because logical replication does not copy the sequence. The time also
    -- orders the waiters of different locks, for deadlock detection.
    INSERT INTO waiter (name, place, claim, mode, ttl, tokens, since, alive_until, channel, attempt, record)
      OVERRIDING SYSTEM VALUE
      VALUES (r.name, greatest(now, (SELECT place + 1 FROM waiter WHERE name = r.name ORDER BY place DESC LIMIT 1)),
              r.claim, r.mode, r.ttl, r.tokens, now, now + r.alive_for, r.channel, r.attempt, r.record);
  END IF;
  RETURN answer(r.item, 'queued', first_to_expire(r.name), now, least(ahead, max_ahead()));
END $$;

CREATE OR REPLACE FUNCTION holds(r request) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  RETURN EXISTS (SELECT FROM holder WHERE name = r.name AND claim = r.claim);
END $$;

CREATE OR REPLACE FUNCTION not_held(r request) RETURNS reply LANGUAGE plpgsql AS $$
BEGIN
  PERFORM FROM holder WHERE name = r.name LIMIT 1;
  RETURN answer(r.item, CASE WHEN FOUND THEN 'held by other' ELSE 'not held' END);
END $$;

CREATE OR REPLACE FUNCTION acquire_claim(r request, now bigint) RETURNS reply[] LANGUAGE plpgsql AS $$
DECLARE
  hold holder;
  admitted record;
BEGIN
  SELECT * INTO hold FROM holder WHERE name = r.name AND claim = r.claim;
  IF FOUND THEN
    -- Flush again, because the commit of the grant may have been interrupted while it waited for a standby.
    PERFORM require_flush();
    IF accepted_ballot(r, now) IS NOT NULL THEN
      hold.token := issue_tokens(r.name, r.ballot, r.tokens, now);
      UPDATE holder SET token = hold.token WHERE name = r.name AND claim = r.claim;
    END IF;
    RETURN ARRAY[answer(r.item, 'granted', hold, now)];
  END IF;
  admitted := admit(r.name, now, r);
  hold := admitted.granted;
  IF hold.claim IS NOT NULL THEN
    RETURN admitted.hand_offs || answer(r.item, 'granted', hold, now);
  ELSIF r.channel IS NOT NULL THEN
    RETURN admitted.hand_offs || enqueue(r, now);
  END IF;
  RETURN admitted.hand_offs || answer(r.item, 'busy', first_to_expire(r.name), now);
END $$;

CREATE OR REPLACE FUNCTION add_tombstone(r request, now bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM require_flush();
  INSERT INTO tombstone VALUES (r.name, r.claim, now + seconds(3600))
    ON CONFLICT (name, claim) DO UPDATE SET expires = excluded.expires;
END $$;

CREATE OR REPLACE FUNCTION release_claim(r request, now bigint) RETURNS reply[] LANGUAGE plpgsql AS $$
DECLARE
  remaining bigint;
  result reply;
BEGIN
  DELETE FROM holder WHERE name = r.name AND claim = r.claim RETURNING expires - now INTO remaining;
  result := CASE WHEN FOUND THEN answer(r.item, 'released') ELSE not_held(r) END;
  -- Only the release of a long lease is flushed. If a crash undoes the release of a short one, the lock
  -- merely stays held until the lease ends.
  IF remaining > seconds(60) THEN PERFORM require_flush(); END IF;
  IF r.is_waiting THEN DELETE FROM waiter WHERE name = r.name AND claim = r.claim; END IF;
  RETURN (admit(r.name, now)).hand_offs || result;
END $$;

CREATE OR REPLACE FUNCTION revoke_grant(r request, now bigint) RETURNS reply LANGUAGE plpgsql AS $$
DECLARE
  hold holder;
BEGIN
  PERFORM require_flush();
  -- The revoker already holds the lock if this request is a retry after a lost reply.
  SELECT * INTO hold FROM holder WHERE name = r.name AND claim = r.claim;
  IF NOT FOUND THEN
    DELETE FROM holder WHERE name = r.name AND claim = r.victim AND token = coalesce(r.victim_token, token)
      RETURNING * INTO hold;
    IF NOT FOUND THEN RETURN not_held(r); END IF;
    DELETE FROM waiter WHERE name = r.name AND claim = r.claim;
    hold := grant_to(r, hold.mode, now);
  END IF;
  RETURN answer(r.item, 'granted', hold, now);
END $$;

-- Mirrors locks in ShedLock's table. Between import and export, which share a transaction, a lock that
-- ShedLock holds is an exclusive holder with an empty claim and no token.

-- ShedLock's hold, if it has one.
CREATE OR REPLACE FUNCTION shedlock_holder(target regclass, lock_name bytea, now bigint)
RETURNS SETOF holder LANGUAGE plpgsql STABLE AS $$
DECLARE
  locked_by text;
  locked_until bigint;
  column_type regtype;
BEGIN
  EXECUTE format($sql$
    SELECT coalesce(locked_by, ''), greatest(0, least(extract(epoch FROM lock_until), 1e11)) * 1000000,
           pg_typeof(lock_until)
      FROM %s WHERE name = $1
  $sql$, target) INTO locked_by, locked_until, column_type USING convert_from(lock_name, 'UTF8');
  -- ShedLock writes UTC without a zone. Such a column shifts it by the zone of that session, which is unknown.
  IF column_type = 'timestamptz'::regtype THEN
    RAISE '%.lock_until has a time zone', target USING HINT = 'change its type to timestamp without time zone';
  END IF;
  IF locked_until > now AND locked_by <> 'leasehold:' || current_schema THEN
    RETURN NEXT ROW(lock_name, '', 'x', NULL, NULL, locked_until, convert_to(locked_by, 'UTF8'))::holder;
  END IF;
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
  RETURN; -- The name is not text.
END $$;

-- The record of the holder that stands in for an open transaction with ShedLock's row.
CREATE OR REPLACE FUNCTION uncommitted() RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
  SELECT 'an open transaction'::bytea
$$;

-- Whether the import could not lock ShedLock's row, so that no lease can change.
CREATE OR REPLACE FUNCTION is_row_locked(lock_name bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  RETURN EXISTS (SELECT FROM holder WHERE name = lock_name AND claim = '' AND record = uncommitted());
END $$;

-- A frozen Java process can keep the row locked, which must not fail the other locks of this statement.
CREATE OR REPLACE FUNCTION lock_shedlock_row(target regclass, lock_name bytea)
RETURNS void LANGUAGE plpgsql SET lock_timeout = '50ms' AS $$
BEGIN
  EXECUTE format($sql$
    INSERT INTO %s (name, lock_until, locked_at, locked_by) VALUES ($1, 'epoch', 'epoch', '')
      ON CONFLICT (name) DO UPDATE SET locked_by = '' WHERE false
  $sql$, target) USING convert_from(lock_name, 'UTF8');
END $$;

-- Locks ShedLock's row, or adds a holder in its place. Returns false if the lock cannot have such a row.
CREATE OR REPLACE FUNCTION import_shedlock(l lock) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  target regclass := to_regclass(l.shedlock);
BEGIN
  IF target IS NULL OR position('leasehold:' IN l.name) = 1 THEN RETURN false; END IF;
  BEGIN
    PERFORM lock_shedlock_row(target, l.name);
  EXCEPTION WHEN string_data_right_truncation OR character_not_in_repertoire OR untranslatable_character THEN
    RETURN false; -- ShedLock cannot hold this name either.
  WHEN lock_not_available THEN
    INSERT INTO holder VALUES (l.name, '', 'x', NULL, NULL, clock() + seconds(60), uncommitted());
    RETURN true;
  END;
  INSERT INTO holder SELECT * FROM shedlock_holder(target, l.name, clock());
  RETURN true;
END $$;

-- Makes ShedLock's row last as long as the longest lease, unless ShedLock holds it.
CREATE OR REPLACE FUNCTION export_shedlock(l lock) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  first_grant bigint;
  last_expiry bigint;
BEGIN
  DELETE FROM holder WHERE name = l.name AND claim = '';
  IF FOUND THEN RETURN; END IF;
  -- The column may round to milliseconds.
  SELECT min(since), coalesce(max(expires) + 1000, clock() - 1000) INTO first_grant, last_expiry
    FROM holder WHERE name = l.name;
  EXECUTE format($sql$
    UPDATE %s SET locked_by = 'leasehold:' || current_schema,
        locked_at = coalesce(to_timestamp($2 / 1e6) AT TIME ZONE 'UTC', locked_at),
        lock_until = to_timestamp($3 / 1e6) AT TIME ZONE 'UTC'
      WHERE name = $1
  $sql$, l.shedlock::regclass) USING convert_from(l.name, 'UTF8'), first_grant, last_expiry;
END $$;

CREATE OR REPLACE FUNCTION is_in_use(lock_name bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  RETURN EXISTS (SELECT FROM holder WHERE name = lock_name AND expires > clock())
      OR EXISTS (SELECT FROM waiter WHERE name = lock_name AND is_alive(alive_until, clock()));
END $$;

-- Visits the next `count` locks and deletes the unused ones, and deletes up to `count` expired tombstones.
-- This function ignores the lock order, so it never waits for a row and comes last in its transaction.
CREATE OR REPLACE FUNCTION clean_up(count integer) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  now bigint := clock();
  state cleanup;
  names bytea[];
  old_tokens bigint;
  l lock;
BEGIN
  SELECT * INTO state FROM cleanup FOR UPDATE SKIP LOCKED;
  IF NOT FOUND THEN
    -- Another cleanup has locked the row, or a TRUNCATE removed it. The insert waits at most for the commit
    -- of another cleanup.
    INSERT INTO cleanup SELECT true, '', 0 WHERE NOT EXISTS (SELECT FROM cleanup) ON CONFLICT DO NOTHING;
    RETURN;
  END IF;
  -- Recently granted locks stay. After the clock was set back, tokens follow the floor and reveal no age.
  old_tokens := CASE WHEN state.token_floor > now THEN state.token_floor + seconds(1)
                     ELSE now - seconds(10) END;
  names := ARRAY(SELECT name FROM lock WHERE name > state.after_name ORDER BY name LIMIT count);
  FOR l IN
    SELECT * FROM lock WHERE name = ANY (names) AND coalesce(last_token, 0) < old_tokens
      AND NOT is_in_use(name) FOR UPDATE SKIP LOCKED
  LOOP
    CONTINUE WHEN is_in_use(l.name); -- The first check came before the row lock.
    DELETE FROM holder WHERE name = l.name;
    DELETE FROM waiter WHERE name = l.name;
    DELETE FROM lock WHERE name = l.name;
    state.token_floor := greatest(state.token_floor, l.last_token);
  END LOOP;
  UPDATE cleanup SET after_name = coalesce(names[count], ''), token_floor = state.token_floor;
  DELETE FROM tombstone WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM tombstone WHERE expires <= now ORDER BY expires LIMIT count FOR UPDATE SKIP LOCKED));
END $$;

-- The writing functions that clients call. Each call must be a transaction of its own, at READ COMMITTED.

-- Locks the name's row, creating it if necessary. If the result has a `shedlock`, the caller must export it.
CREATE OR REPLACE FUNCTION open_lock(lock_name bytea, mirror regclass = NULL) RETURNS lock LANGUAGE plpgsql AS $$
DECLARE
  l lock;
BEGIN
  LOOP
    SELECT * INTO l FROM lock WHERE name = lock_name FOR UPDATE;
    EXIT WHEN FOUND;
    -- Naming the column makes this fail while a restore has not added the key, instead of adding a second row.
    INSERT INTO lock (name) VALUES (lock_name) ON CONFLICT (name) DO NOTHING;
  END LOOP;
  -- The table's name is stored with the lock, because a client without the option `shedlock` may hand the
  -- lock to a client that relies on it.
  IF mirror IS NOT NULL AND l.shedlock IS DISTINCT FROM mirror::text THEN
    -- A lock in use keeps its table: a move to another one would let the row of the current holders expire.
    IF to_regclass(l.shedlock) IS NULL OR NOT is_in_use(lock_name) THEN
      -- Stalled waiters rely on the old table, and must submit their claims again.
      DELETE FROM waiter WHERE name = lock_name AND l.shedlock IS NOT NULL;
      UPDATE lock SET shedlock = mirror::text WHERE name = lock_name RETURNING * INTO l;
    END IF;
  END IF;
  IF l.shedlock IS NOT NULL THEN
    IF NOT import_shedlock(l) THEN l.shedlock := NULL; END IF;
  END IF;
  RETURN l;
END $$;

-- Acquires, releases, withdraws and revokes. Returns one reply per request, and the hand-offs.
CREATE OR REPLACE FUNCTION submit(requests json, mirror regclass) RETURNS SETOF reply LANGUAGE plpgsql AS $$
DECLARE
  r request;
  l lock;
  now bigint;
  is_blocked boolean;
  waiting bigint;
  held_mode text;
  held_permits bigint;
  next_mode text;
  replies reply[];
BEGIN
  IF current_setting('synchronous_commit') <> 'remote_apply' THEN
    -- The commit is asynchronous, unless a request calls `require_flush`.
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  FOR r IN SELECT * FROM json_populate_recordset(NULL::request, requests) ORDER BY name, item LOOP
    -- A refusal changes nothing, so one snapshot decides it. Waiting for the row would hold up the releases.
    IF r.queue_limit IS NOT NULL AND r.channel IS NOT NULL AND r.name IS DISTINCT FROM l.name THEN
      now := clock();
      SELECT queue.length, held.mode, held.taken,
             (SELECT w.mode FROM waiter w
                WHERE held.mode <> 'x' AND w.name = r.name AND is_alive(w.alive_until, now)
                  AND is_alive(w.channel, w.alive_until, w.ttl)
                ORDER BY w.place LIMIT 1)
        INTO waiting, held_mode, held_permits, next_mode
        FROM (SELECT count(*) FILTER (WHERE is_alive(alive_until, now)) AS length FROM waiter WHERE name = r.name
                HAVING bool_or(claim = r.claim) IS NOT TRUE) queue,
             (SELECT min(mode) AS mode, sum(permits(mode)) AS taken FROM holder WHERE name = r.name
                HAVING bool_and(expires > now AND claim <> r.claim)) held
        WHERE queue.length >= r.queue_limit
          AND NOT EXISTS (SELECT FROM tombstone WHERE name = r.name AND claim = r.claim)
          AND (mirror IS NULL OR mirror::text = (SELECT shedlock FROM lock WHERE name = r.name));
      -- Nobody can be admitted if the holders block the first live waiter or, if there is none, this claim.
      IF FOUND AND NOT can_join(coalesce(next_mode, r.mode), held_mode, held_permits) THEN
        replies := replies || ROW(r.item, 'queue full', waiting, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)::reply;
        CONTINUE;
      END IF;
    END IF;
    -- Open the lock only once per name, because deleting the expired holders reads all of its holders.
    IF r.name IS DISTINCT FROM l.name THEN
      IF l.shedlock IS NOT NULL THEN PERFORM export_shedlock(l); END IF;
      l := open_lock(r.name, mirror);
      now := clock();
      DELETE FROM holder WHERE name = r.name AND expires <= now;
      is_blocked := l.shedlock IS NOT NULL AND is_row_locked(r.name);
    END IF;
    IF r.is_suspect THEN PERFORM add_tombstone(r, now); END IF;
    -- A locked ShedLock row stops only a revocation or a holder's release. An acquire finds the lock busy,
    -- and a waiter can still leave.
    IF is_blocked AND (r.verb = 'revoke' OR r.verb = 'release' AND holds(r)) THEN
      replies := replies || answer(r.item, 'row locked');
    ELSIF r.verb = 'release' THEN
      replies := replies || release_claim(r, now);
    -- A waiter that has been handed the lock goes on below, and finds its grant like a resent claim.
    ELSIF r.verb = 'withdraw' AND NOT holds(r) THEN
      replies := replies || release_claim(r, now);
    ELSIF EXISTS (SELECT FROM tombstone WHERE name = r.name AND claim = r.claim) THEN
      replies := replies || answer(r.item, 'withdrawn');
    ELSIF l.shedlock <> mirror::text THEN
      replies := replies || answer(r.item, 'other table');
    ELSIF r.verb = 'revoke' THEN
      replies := replies || revoke_grant(r, now);
    ELSE
      replies := replies || acquire_claim(r, now);
    END IF;
  END LOOP;
  IF l.shedlock IS NOT NULL THEN PERFORM export_shedlock(l); END IF;
  -- The cleanup keeps up: a request adds at most one lock and one tombstone, and on average visits two of
  -- each.
  IF random() * 64 < cardinality(replies) THEN PERFORM clean_up(128); END IF;
  RETURN QUERY SELECT * FROM unnest(replies);
END $$;

-- Extends or confirms holds, which must be distinct. An item that is missing from the result is lost. An item
-- without `remaining` must be retried, because ShedLock's row is locked.
CREATE OR REPLACE FUNCTION renew(names bytea[], claims bytea[], tokens bigint[], ttls bigint[])
RETURNS TABLE (item integer, remaining bigint) LANGUAGE plpgsql AS $$
DECLARE
  l lock;
  mirrored lock[] := '{}';
  taken_by_shedlock bytea[] := '{}';
  row_locked bytea[] := '{}';
  now bigint;
BEGIN
  PERFORM require_flush();
  FOR l IN SELECT * FROM lock WHERE name = ANY (names) ORDER BY name FOR UPDATE LOOP
    CONTINUE WHEN l.shedlock IS NULL;
    CONTINUE WHEN NOT import_shedlock(l);
    mirrored := mirrored || l;
    IF is_row_locked(l.name) THEN row_locked := row_locked || l.name; END IF;
    taken_by_shedlock := taken_by_shedlock || ARRAY(SELECT name FROM holder WHERE name = l.name AND claim = '');
  END LOOP;
  now := clock();
  RETURN QUERY UPDATE holder h SET expires = greatest(h.expires, now + r.ttl)
    FROM unnest(names, claims, tokens, ttls) WITH ORDINALITY r (name, claim, token, ttl, item)
    WHERE h.name = ANY (names) AND h.name <> ALL (taken_by_shedlock) AND h.expires > now
      AND (h.name, h.claim, h.token) = (r.name, r.claim, coalesce(r.token, h.token))
    RETURNING r.item::integer - 1, h.expires - now;
  IF row_locked <> '{}' THEN
    RETURN QUERY SELECT r.item::integer - 1, NULL::bigint
      FROM unnest(names, claims) WITH ORDINALITY r (name, claim, item) JOIN holder h USING (name, claim)
      WHERE h.name = ANY (row_locked) AND h.expires > now;
  END IF;
  FOREACH l IN ARRAY mirrored LOOP PERFORM export_shedlock(l); END LOOP;
END $$;

-- Keeps a process's waiters alive and admits those that are no longer blocked. Never adds a waiter.
-- Each item is granted, queued, or missing from the result.
CREATE OR REPLACE FUNCTION heartbeat(names bytea[], claims bytea[], alive_fors bigint[], sender text, new_attempt bigint)
RETURNS SETOF reply LANGUAGE plpgsql AS $$
DECLARE
  own record;
  refreshed record;
  queued record;
  l lock;
  now bigint;
  blocker holder;
  front bigint[]; -- the first places of the queue
  -- The total size of the records is limited, to keep the reply small.
  record_bytes integer := 0;
BEGIN
  IF current_setting('synchronous_commit') <> 'remote_apply' THEN
    -- The commit is asynchronous, unless `require_flush` is called.
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  -- A direct session takes an advisory lock, from which `is_alive` can tell that it is still open.
  IF current_setting('leasehold.is_direct', true) = 'on'
     AND has_function_privilege('pg_try_advisory_lock(integer, integer)', 'EXECUTE') THEN
    IF pg_try_advisory_lock(1279817587, pg_backend_pid()) THEN sender := sender || ' ' || pg_backend_pid(); END IF;
  END IF;
  FOR own IN
    SELECT name, array_agg(claim) AS claims, array_agg(alive_for) AS alive_fors,
           array_agg(item::integer - 1) AS items
      FROM unnest(names, claims, alive_fors) WITH ORDINALITY r (name, claim, alive_for, item)
      GROUP BY name ORDER BY name
  LOOP
    l := open_lock(own.name);
    now := clock();
    DELETE FROM holder WHERE name = l.name AND expires <= now;
    -- Look up each claim separately, here and below, because a join would read the whole queue.
    FOR refreshed IN SELECT * FROM unnest(own.claims, own.alive_fors) r (claim, alive_for) LOOP
      UPDATE waiter SET alive_until = now + refreshed.alive_for, channel = sender, attempt = new_attempt
        WHERE name = l.name AND claim = refreshed.claim;
    END LOOP;
    RETURN QUERY SELECT * FROM unnest((admit(l.name, now)).hand_offs);
    RETURN QUERY SELECT (answer(item, 'granted', h, now)).*
      FROM unnest(own.claims, own.items) r (claim, item) JOIN holder h USING (claim) WHERE h.name = l.name;
    IF FOUND THEN PERFORM require_flush(); END IF;
    blocker := first_to_expire(l.name);
    record_bytes := record_bytes + coalesce(length(blocker.record), 0);
    IF record_bytes > 16384 THEN blocker.record := ''; END IF;
    front := ARRAY(SELECT place FROM waiter WHERE name = l.name ORDER BY place LIMIT max_ahead());
    FOR queued IN
      SELECT item, (SELECT place FROM waiter w WHERE w.name = l.name AND w.claim = r.claim)
        FROM unnest(own.claims, own.items) r (claim, item)
    LOOP
      CONTINUE WHEN queued.place IS NULL;
      -- `width_bucket` counts the smaller places with a binary search.
      RETURN NEXT answer(queued.item, 'queued', blocker, now, width_bucket(queued.place - 1, front));
      -- Report the holder only once per lock. Rows are sent before the commit, so they must fit into the
      -- socket buffer of a frozen client.
      blocker := NULL;
    END LOOP;
    IF l.shedlock IS NOT NULL THEN PERFORM export_shedlock(l); END IF;
  END LOOP;
END $$;

-- Does what `submit` does, with fewer statements for a free mutex, its release and its hand-off.
--
-- `requests` has the JSON of each request, in order of name. The other arrays repeat the leading requests, as
-- far as those are exclusive claims or releases, which have no TTL. From the first unusual case on, `submit`
-- serves the rest. Each setting and expression costs time in every call, so few are used.
CREATE OR REPLACE FUNCTION shortcut(requests text[], names bytea[], claims bytea[], ttls bigint[], records bytea[])
RETURNS SETOF reply LANGUAGE plpgsql
SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
  served integer := 0;
  lock_name bytea;
  id bytea;
  lease bigint;
  lock_row tid;
  mirror text;
  last bigint;
  now bigint;
  is_long boolean;
  needs_flush boolean;
  w record;
  ignored text;
BEGIN
  FOREACH lock_name IN ARRAY names LOOP
    -- `submit` may be able to refuse a claim that has a queue limit without locking the row.
    IF strpos(requests[served + 1], '"queue_limit":null') = 0 THEN
      EXIT WHEN EXISTS (SELECT FROM holder WHERE name = lock_name);
    END IF;
    SELECT ctid, last_token, shedlock INTO lock_row, last, mirror
      FROM lock WHERE name = lock_name FOR UPDATE;
    IF last IS NULL THEN
      INSERT INTO lock (name) VALUES (lock_name) ON CONFLICT (name) DO NOTHING
        RETURNING ctid INTO lock_row;
      EXIT WHEN NOT FOUND;
      -- Only a later statement is sure to see the cleanup that has deleted the previous row.
      SELECT token_floor INTO last FROM cleanup WHERE is_only_row;
    END IF;
    now := clock();
    -- If this check passes, the next token is the current time.
    EXIT WHEN (mirror IS NULL AND last < now AND now < 1::bigint << 53) IS NOT TRUE;
    id := claims[served + 1];
    lease := ttls[served + 1];
    IF lease IS NOT NULL THEN
      INSERT INTO holder SELECT lock_name, id, 'x', now, now, now + lease, records[served + 1]
        WHERE NOT EXISTS (SELECT FROM holder WHERE name = lock_name)
          AND NOT EXISTS (SELECT FROM waiter WHERE name = lock_name)
          AND NOT EXISTS (SELECT FROM tombstone WHERE name = lock_name AND claim = id);
      EXIT WHEN NOT FOUND;
      UPDATE lock SET last_token = now WHERE ctid = lock_row;
      needs_flush := true;
      RETURN NEXT ROW(served, 'granted', NULL, id, 'x', now, lease, now, NULL, NULL, NULL)::reply;
    ELSE
      DELETE FROM holder WHERE name = lock_name AND claim = id AND mode = 'x' AND expires > now
        AND NOT EXISTS (SELECT FROM waiter WHERE name = lock_name)
        RETURNING expires - now > seconds(60) INTO is_long;
      IF NOT FOUND THEN
        ignored := set_config('enable_sort', 'off', true); -- A sort would read the whole queue.
        SELECT ctid, *, least(ttl, seconds(30)) AS first_ttl INTO w
          FROM waiter WHERE name = lock_name ORDER BY place LIMIT 1;
        EXIT WHEN (w.mode = 'x' AND w.tokens = 1
                   AND w.alive_until - now BETWEEN 1 AND seconds(10)
                   AND is_alive(w.channel, w.alive_until, w.ttl)) IS NOT TRUE;
        UPDATE holder
          SET claim = w.claim, token = now, since = now, expires = now + w.first_ttl, record = w.record
          WHERE name = lock_name AND claim = id AND mode = 'x' AND expires > now;
        EXIT WHEN NOT FOUND;
        DELETE FROM waiter WHERE ctid = w.ctid;
        UPDATE lock SET last_token = now WHERE ctid = lock_row;
        needs_flush := true;
        RETURN NEXT ROW(NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, split_part(w.channel, ' ', 1),
                        concat_ws(' ', encode(w.claim, 'hex'), now, w.first_ttl, w.attempt))::reply;
      ELSIF is_long THEN
        needs_flush := true;
      END IF;
      RETURN NEXT ROW(served, 'released', NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)::reply;
    END IF;
    served := served + 1;
  END LOOP;
  IF served < cardinality(requests) THEN
    RETURN QUERY SELECT *
      FROM submit(('[' || array_to_string(requests[served + 1 :], ',') || ']')::json, NULL);
  ELSIF needs_flush IS NULL AND current_setting('synchronous_commit') <> 'remote_apply' THEN
    ignored := set_config('synchronous_commit', 'off', true);
  END IF;
  -- The flush must be requested after `submit`, which starts by turning it off.
  IF needs_flush THEN ignored := require_flush(); END IF;
  IF random() * 64 < served THEN PERFORM clean_up(128); END IF;
END $$;

-- The reading functions that clients call. They are STABLE, so each sees one snapshot and locks no row.
-- None may read `waiter.channel`, which is hidden from read-only roles.

-- A lock and its holders.
CREATE OR REPLACE FUNCTION list_holders(lock_name bytea, waiters bigint, now bigint, mirror regclass = NULL)
RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  head entry;
BEGIN
  SELECT 'lock', lock_name, now, waiters, (SELECT last_token FROM lock WHERE name = lock_name)
    INTO head.kind, head.name, head.now, head.waiters, head.token;
  RETURN NEXT head;
  RETURN QUERY SELECT 'holder', name, now, waiters, NULL::bigint, claim, mode, token, expires - now, since, record
    FROM holder WHERE name = lock_name AND expires > now;
  IF NOT FOUND AND mirror IS NOT NULL THEN
    RETURN QUERY SELECT 'holder', name, now, waiters, NULL::bigint, claim, mode, token, expires - now, since,
        record
      FROM shedlock_holder(mirror, lock_name, now);
  END IF;
END $$;

CREATE OR REPLACE FUNCTION count_waiters(lock_name bytea, now bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (SELECT count(*) FROM waiter WHERE name = lock_name AND is_alive(alive_until, now));
END $$;

-- A lock with its holders and live waiters.
CREATE OR REPLACE FUNCTION list_one(lock_name bytea, mirror regclass) RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  now bigint := clock();
  waiters bigint := count_waiters(lock_name, now);
BEGIN
  RETURN QUERY SELECT * FROM list_holders(lock_name, waiters, now, mirror);
  RETURN QUERY SELECT 'waiter', name, now, waiters, place, claim, mode, NULL::bigint, NULL::bigint, since, record
    FROM waiter WHERE name = lock_name AND is_alive(alive_until, now) ORDER BY place;
END $$;

-- Notes are listed only under their own prefix.
CREATE OR REPLACE FUNCTION list_held(prefix bytea, after_name bytea, count bigint)
RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  now bigint := clock();
  beyond bytea := prefix || decode(repeat('ff', 1024), 'hex'); -- longer than any name
  lock_name bytea;
BEGIN
  FOR lock_name IN
    SELECT DISTINCT name FROM holder
      WHERE name >= prefix AND name > after_name AND name < beyond AND expires > now
        AND (position('leasehold:note:' IN name) = 1) = (position('leasehold:note:' IN prefix) = 1)
      ORDER BY name LIMIT count
  LOOP
    RETURN QUERY SELECT * FROM list_holders(lock_name, count_waiters(lock_name, now), now);
  END LOOP;
END $$;

-- The locks that an owner waits for. `pattern` is `"owner":` and its name as JSON. Only its own waiters are
-- listed and counted, so the rest of each queue is not read.
CREATE OR REPLACE FUNCTION list_waits(pattern bytea) RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  now bigint := clock();
  beyond bytea := pattern || decode('ff', 'hex');
  lock_name bytea;
  w record;
BEGIN
  FOR w IN
    -- Materialized, or the planner would scan the whole table in the order of its primary key.
    WITH own AS MATERIALIZED (
      SELECT name, place, claim, mode, since, record FROM waiter
        WHERE from_owner(record) >= pattern AND from_owner(record) < beyond AND is_alive(alive_until, now))
    SELECT *, count(*) OVER (PARTITION BY name) AS waiters FROM own ORDER BY name, place
  LOOP
    IF w.name IS DISTINCT FROM lock_name THEN
      lock_name := w.name;
      RETURN QUERY SELECT * FROM list_holders(lock_name, w.waiters, now);
    END IF;
    RETURN NEXT ROW('waiter', w.name, now, w.waiters, w.place, w.claim, w.mode, NULL, NULL, w.since,
                    w.record)::entry;
  END LOOP;
END $$;

-- The tables grow from empty to large between two runs of ANALYZE, so statistics would mislead the planner.
-- These settings leave it only index scans, and joins that are not quadratic.
DECLARE
  entry_point regproc;
BEGIN
  FOREACH entry_point IN ARRAY '{submit, renew, heartbeat, clean_up, list_one, list_held, list_waits}'::text[] LOOP
    EXECUTE format('ALTER FUNCTION %s SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off SET enable_bitmapscan = off SET enable_nestloop = off SET enable_sort = off
      SET jit = off', entry_point);
  END LOOP;
END;

COMMENT ON FUNCTION submit(json, regclass) IS 'Revision 7';

-- A function that an upgrade adds gets the callers of the others and, if possible, their owner.
FOR existing IN SELECT signature, proowner::regrole AS owner, coalesce(proacl, acldefault('f', proowner)) AS acl
  FROM pg_proc, unnest(ARRAY['shortcut(text[], bytea[], bytea[], bigint[], bytea[])', 'is_alive(text)',
                             'is_alive(text, bigint, bigint)']) signature
  WHERE oid = entry_point
LOOP
  EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', existing.signature);
  FOR caller IN SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM aclexplode(existing.acl) LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', existing.signature, caller);
  END LOOP;
  BEGIN
    EXECUTE format('ALTER FUNCTION %s OWNER TO %s', existing.signature, existing.owner);
  EXCEPTION WHEN insufficient_privilege THEN NULL;
  END;
END LOOP;
END IF;

-- The rows that an empty schema has.
INSERT INTO "leasehold".leasehold_version SELECT 1
  WHERE NOT EXISTS (SELECT FROM "leasehold".leasehold_version) ON CONFLICT DO NOTHING;
INSERT INTO "leasehold".cleanup SELECT true, '', 0
  WHERE NOT EXISTS (SELECT FROM "leasehold".cleanup) ON CONFLICT DO NOTHING;

END IF;
PERFORM set_config('search_path', callers_path, true);

IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = E'tester') THEN
  RAISE WARNING 'nothing is granted, because the role % does not exist', E'tester';
END IF;
FOR missing IN
-- The statements that give a role what it lacks, in order. Reads only the catalog.
WITH grantee AS (
  SELECT oid, rolname AS name, rolsuper OR rolbypassrls AS skips_policies FROM pg_roles WHERE rolname = E'tester'
), home AS (
  SELECT oid FROM pg_namespace WHERE nspname = 'leasehold'
), own_tables AS (
  SELECT oid, relname FROM pg_class WHERE relnamespace IN (TABLE home) AND relname = ANY ('{leasehold_version,lock,holder,waiter,tombstone,cleanup,fence}')
), own_functions AS (
  SELECT oid FROM pg_proc WHERE pronamespace IN (TABLE home) AND proname = ANY ('{from_owner,raise_fence,raise_fence,clock,seconds,is_alive,is_alive,is_alive,permits,can_join,require_flush,answer,accepted_ballot,issue_tokens,grant_to,hand_off,admit,first_to_expire,max_ahead,enqueue,holds,not_held,acquire_claim,add_tombstone,release_claim,revoke_grant,shedlock_holder,uncommitted,is_row_locked,lock_shedlock_row,import_shedlock,export_shedlock,is_in_use,clean_up,open_lock,submit,renew,heartbeat,shortcut,list_holders,count_waiters,list_one,list_held,list_waits}')
), mirror AS (
  SELECT c.oid, relnamespace
    FROM unnest(ARRAY[]::text[]) WITH ORDINALITY candidate (name, place), parse_ident(name) parts,
         pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = parts[cardinality(parts)]
      AND CASE cardinality(parts) WHEN 1 THEN pg_table_is_visible(c.oid)
            ELSE nspname = CASE parts[1] WHEN '$user' THEN E'tester'::text ELSE parts[1] END END
    ORDER BY place LIMIT 1
), used AS (
  SELECT c.oid, format('%s.%I', relnamespace::regnamespace, relname) AS name,
         relrowsecurity AND NOT skips_policies
           AND (relforcerowsecurity OR NOT pg_has_role(grantee.oid, relowner, 'USAGE')) AS has_row_security
    FROM pg_class c, grantee WHERE c.oid IN (SELECT oid FROM own_tables UNION SELECT oid FROM mirror)
), missing (step, kind, before_role, after_role) AS (
  SELECT 1, 'grant', 'CREATE SCHEMA IF NOT EXISTS "leasehold"; GRANT USAGE, CREATE ON SCHEMA "leasehold"', ''
    FROM grantee LEFT JOIN home ON true
    WHERE NOT EXISTS (SELECT FROM own_tables WHERE relname = 'leasehold_version') AND NOT coalesce(
      has_schema_privilege(grantee.oid, home.oid, 'CREATE') AND has_schema_privilege(grantee.oid, home.oid, 'USAGE'),
      has_database_privilege(grantee.oid, current_database(), 'CREATE'))
  UNION
  -- Creating functions needs the language; calling them does not.
  SELECT 1, 'grant', 'GRANT USAGE ON LANGUAGE plpgsql', ''
    FROM grantee, pg_language
    WHERE lanname = 'plpgsql' AND NOT has_language_privilege(grantee.oid, pg_language.oid, 'USAGE')
      AND NOT EXISTS (SELECT FROM own_tables WHERE relname = 'leasehold_version')
  UNION
  SELECT 2, 'grant', 'GRANT USAGE ON SCHEMA ' || relnamespace::regnamespace, ''
    FROM grantee, used JOIN pg_class USING (oid) WHERE NOT has_schema_privilege(grantee.oid, relnamespace, 'USAGE')
  UNION
  -- Tables and functions are named only where ALL would include the application's.
  SELECT 3, 'grant', 'GRANT SELECT, INSERT, UPDATE, DELETE ON ' || CASE
      WHEN EXISTS (SELECT FROM pg_class WHERE relnamespace IN (TABLE home) AND relkind IN ('r', 'p', 'v', 'm', 'f')
                     AND oid NOT IN (SELECT oid FROM own_tables))
      THEN (SELECT string_agg(name, ', ' ORDER BY name) FROM used JOIN own_tables USING (oid))
      ELSE 'ALL TABLES IN SCHEMA "leasehold"' END, ''
    FROM grantee, own_tables, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) verb
    WHERE relname <> 'fence' AND (relname <> 'leasehold_version' OR verb = 'SELECT')
      AND NOT has_table_privilege(grantee.oid, own_tables.oid, verb)
  UNION
  SELECT 4, CASE proname WHEN 'shortcut' THEN 'optional' ELSE 'grant' END, 'GRANT EXECUTE ON ' || CASE
      WHEN EXISTS (SELECT FROM pg_proc WHERE pronamespace IN (TABLE home) AND oid NOT IN (TABLE own_functions))
      THEN (SELECT 'FUNCTION ' || string_agg(oid::regprocedure::text, ', ' ORDER BY oid) FROM own_functions)
      ELSE 'ALL FUNCTIONS IN SCHEMA "leasehold"' END, ''
    FROM grantee, own_functions JOIN pg_proc USING (oid)
    WHERE NOT has_function_privilege(grantee.oid, own_functions.oid, 'EXECUTE')
  UNION
  SELECT 5, 'grant', 'GRANT SELECT, INSERT, UPDATE ON ' || used.name, ''
    FROM grantee, mirror JOIN used USING (oid), unnest('{SELECT,INSERT,UPDATE}'::text[]) verb
    WHERE NOT has_table_privilege(grantee.oid, used.oid, verb)
  UNION
  -- A policy, so that the table stays closed to other roles.
  SELECT 6, 'policy', format('CREATE POLICY %I ON %s', 'leasehold ' || grantee.name, used.name), ' USING (true)'
    FROM grantee, used, unnest('{r,a,w,d}'::"char"[]) command
    WHERE has_row_security AND (command <> 'd' OR used.oid IN (
      SELECT oid FROM own_tables WHERE relname NOT IN ('fence', 'leasehold_version'))) AND NOT EXISTS (
      SELECT FROM pg_policy, unnest(polroles) member
        WHERE polrelid = used.oid AND polpermissive AND polcmd IN ('*', command)
          AND CASE member WHEN 0 THEN true ELSE pg_has_role(grantee.oid, member, 'USAGE') END)
)
SELECT kind, format('%s TO %I%s;', before_role, name, after_role) AS statement
  FROM missing, grantee ORDER BY step, statement
LOOP
  EXECUTE missing.statement;
END LOOP;
END $install$;
