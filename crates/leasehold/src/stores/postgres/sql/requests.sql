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
    IF pg_try_advisory_lock({session_lock}, pg_backend_pid()) THEN sender := sender || ' ' || pg_backend_pid(); END IF;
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
