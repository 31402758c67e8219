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
