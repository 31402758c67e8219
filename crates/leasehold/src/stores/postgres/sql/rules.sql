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
  RETURN NOT pg_try_advisory_xact_lock_shared({session_lock}, pid);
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
    IF pg_try_advisory_lock({session_lock}, pg_backend_pid()) THEN r.channel := r.channel || ' ' || pg_backend_pid(); END IF;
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
