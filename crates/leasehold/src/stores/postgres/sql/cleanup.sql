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
