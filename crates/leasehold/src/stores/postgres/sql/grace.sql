-- Returns `<history>/<start of the server>`, which changes whenever a hold may have been forgotten. A
-- promoted server has another timeline, a restored dump has another table, and any logical copy of the row
-- has another `writer`, which is the transaction that wrote it. Only the start time reveals an old copy of
-- the files. Returns null on a standby, so that the caller fails like any other write.
CREATE OR REPLACE FUNCTION incarnation(writer text) RETURNS text LANGUAGE sql AS $$
  SELECT CASE WHEN NOT pg_is_in_recovery() THEN format('%s %s %s/%s',
    left(pg_walfile_name(pg_current_wal_lsn()), 8), '"{schema}".holder'::regclass::oid, writer,
    (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint) END
$$;

-- Returns when the grace ends for a server with the incarnation `actual`, or null if it is over.
CREATE OR REPLACE FUNCTION grace_end(g grace, actual text, now bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN g.incarnation <> actual THEN now + g.length WHEN g.ends > now THEN least(g.ends, now + g.length) END
$$;

-- Returns the remaining time of the grace, by the rules of `stores::common::engine::grace::Period`. This
-- function runs before every request, so it sets no search path, which would cost time.
CREATE OR REPLACE FUNCTION grace_left(declared bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  stored bigint;
  is_current boolean;
  until bigint;
  now bigint;
BEGIN
  SELECT length, incarnation = "{schema}".incarnation(xmin::text), ends INTO stored, is_current, until
    FROM "{schema}".grace WHERE is_only_row;
  IF is_current AND until IS NULL THEN RETURN 0; END IF;
  now := "{schema}".clock();
  IF is_current AND declared <= stored AND until - now BETWEEN 1 AND stored THEN RETURN until - now; END IF;
  -- The upsert decides again from the current row, because another call may have changed it first.
  INSERT INTO "{schema}".grace AS g
    VALUES (true, "{schema}".incarnation((txid_current() % 4294967296)::text), declared, now + declared)
    ON CONFLICT (is_only_row) DO UPDATE SET incarnation = excluded.incarnation, (length, ends) = (
      SELECT span, "{schema}".grace_end(ROW(true, g.incarnation, span, g.ends + span - g.length), actual, now)
        FROM "{schema}".incarnation(g.xmin::text) actual, LATERAL (SELECT CASE
          WHEN g.incarnation = actual AND g.ends IS NULL THEN g.length
          ELSE greatest(g.length, declared) END AS span) chosen)
    RETURNING ends INTO until;
  -- The end of the grace needs no flush: only a grant relies on it, and the grant's flush includes this
  -- commit.
  IF until IS NULL THEN RETURN 0; END IF;
  PERFORM "{schema}".require_flush();
  RETURN until - now;
END $$;

-- Returns the outcome of a reclaim, by the rules of `stores::common::engine::grace::reclaim`.
CREATE OR REPLACE FUNCTION reclaim(r request, now bigint) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  is_default CONSTANT boolean := false;
  first_floor bigint;
  outcome text;
BEGIN
{reclaim}
  RETURN outcome;
END $$;

-- Serves reclaims, refuses what the grace forbids, and passes the other requests to `submit`.
CREATE OR REPLACE FUNCTION submit_with_grace(requests json, mirror regclass, declared bigint)
RETURNS SETOF reply LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
  rest bigint := grace_left(declared);
  r request;
  l lock;
  now bigint;
  is_note boolean;
  result reply;
  passed request[];
  revocations request[] := '{}';
BEGIN
  IF rest > 0 THEN
    -- Lock the row, so that no call can end the grace and grant a lock before these reclaims have committed.
    SELECT CASE WHEN ends IS NULL THEN 0 ELSE rest END INTO STRICT rest FROM grace WHERE is_only_row FOR SHARE;
  END IF;
  FOR r IN SELECT * FROM json_populate_recordset(NULL::request, requests) ORDER BY name, item LOOP
    is_note := position('leasehold:note:' IN r.name) = 1;
    result := NULL;
    IF r.verb = 'reclaim' AND (rest = 0 OR is_note) THEN
      result.outcome := 'not held';
    ELSIF rest = 0 THEN
      IF r.verb = 'revoke' AND NOT is_note THEN revocations := revocations || r; END IF;
    ELSIF is_note OR r.verb IN ('release', 'reclaim') THEN
      -- Open the lock even for a note, so that all rows are locked in order.
      l := open_lock(r.name, mirror);
      now := clock();
      DELETE FROM holder WHERE name = r.name AND expires <= now;
      IF r.verb = 'reclaim' THEN
        result.outcome := CASE WHEN l.shedlock <> mirror::text THEN 'other table' ELSE reclaim(r, now) END;
      ELSIF NOT is_note THEN
        -- The release must hand nothing off. The waiters join again after the grace.
        DELETE FROM waiter WHERE name = r.name;
      END IF;
      IF l.shedlock IS NOT NULL THEN PERFORM export_shedlock(l); END IF;
    ELSE
      result.outcome := 'in grace';
    END IF;
    IF result.outcome IS NULL THEN
      passed := passed || r;
    ELSE
      result.item := r.item;
      result.remaining := rest;
      RETURN NEXT result;
    END IF;
  END LOOP;
  FOR result IN SELECT * FROM submit(to_json(passed), mirror) LOOP
    RETURN NEXT result;
    -- The revoker's token would not prevent a reclaim: it may be compatible, and `clean_up` forgets it.
    FOREACH r IN ARRAY revocations LOOP
      r.claim := r.victim;
      IF r.item = result.item AND result.outcome = 'granted' THEN PERFORM add_tombstone(r, clock()); END IF;
    END LOOP;
  END LOOP;
  -- The flush must be requested after `submit`, which starts by turning it off.
  IF rest > 0 THEN PERFORM require_flush(); END IF;
END $$;
