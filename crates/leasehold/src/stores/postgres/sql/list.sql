-- The reading functions that clients call. They are STABLE, so each sees one snapshot and locks no row.

-- A lock, followed by its holders and waiters.
CREATE TYPE entry AS (
  kind text, name bytea, now bigint, waiters bigint, place bigint,
  claim bytea, mode text, token bigint, remaining bigint, since bigint, record bytea
);

-- Includes the live waiters whose record contains `pattern`: all if it is empty, none if it is null.
CREATE FUNCTION list_one(lock_name bytea, pattern bytea, at_time bigint = NULL, mirror regclass = NULL)
RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  now bigint := coalesce(at_time, clock());
  head entry;
BEGIN
  SELECT 'lock', lock_name, now, count(*), (SELECT last_token FROM lock WHERE name = lock_name)
    INTO head.kind, head.name, head.now, head.waiters, head.token
    FROM waiter WHERE name = lock_name AND is_alive(alive_until, now);
  RETURN NEXT head;
  RETURN QUERY SELECT 'holder', name, now, head.waiters, NULL::bigint, claim, mode, token, expires - now,
      since, record
    FROM holder WHERE name = lock_name AND expires > now;
  IF NOT FOUND AND mirror IS NOT NULL THEN
    RETURN QUERY SELECT 'holder', name, now, head.waiters, NULL::bigint, claim, mode, token, expires - now,
        since, record
      FROM shedlock_holder(mirror, lock_name, now);
  END IF;
  IF pattern IS NULL THEN RETURN; END IF;
  RETURN QUERY SELECT 'waiter', name, now, head.waiters, place, claim, mode, NULL::bigint, NULL::bigint,
      since, record
    FROM waiter WHERE name = lock_name AND is_alive(alive_until, now) AND position(pattern IN record) > 0
    ORDER BY place;
END $$;

-- Notes are listed only under their own prefix.
CREATE FUNCTION list_held(prefix bytea, after_name bytea, count bigint)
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
    RETURN QUERY SELECT * FROM list_one(lock_name, NULL, now);
  END LOOP;
END $$;

CREATE FUNCTION list_waits(pattern bytea) RETURNS SETOF entry LANGUAGE plpgsql STABLE AS $$
DECLARE
  lock_name bytea;
BEGIN
  FOR lock_name IN SELECT DISTINCT name FROM waiter WHERE position(pattern IN record) > 0 ORDER BY name LOOP
    RETURN QUERY SELECT * FROM list_one(lock_name, pattern);
  END LOOP;
END $$;
