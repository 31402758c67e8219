-- When the grace ends for a server with the incarnation `actual`, or null if it is over. If the history is the
-- same, the server has had every grant since its start.
CREATE OR REPLACE FUNCTION grace_end(g grace, actual text, now bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT nullif(greatest(now, least(now + g.length, CASE
    WHEN g.incarnation = actual THEN coalesce(g.ends, now)
    WHEN split_part(g.incarnation, '/', 1) = split_part(actual, '/', 1)
      THEN split_part(actual, '/', 2)::bigint + g.length
    ELSE now + g.length END)), now)
$$;

-- The rest of the grace, or minus the stored length if that is another. These are the rules of
-- `engine::grace::Period`. It precedes every request, so it saves the time for a search path.
CREATE OR REPLACE FUNCTION grace_left(declared bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  stored bigint;
  is_current boolean;
  until bigint;
  now bigint;
BEGIN
  SELECT length, incarnation = "{schema}".incarnation(xmin::text), ends INTO stored, is_current, until
    FROM "{schema}".grace WHERE is_only_row;
  IF stored = declared AND is_current AND until IS NULL THEN RETURN 0; END IF;
  IF stored <> declared THEN RETURN -stored; END IF;
  now := "{schema}".clock();
  IF is_current AND until - now BETWEEN 1 AND declared THEN RETURN until - now; END IF;
  -- It decides again, because another call may have come first.
  INSERT INTO "{schema}".grace AS g
    VALUES (true, "{schema}".incarnation((txid_current() % 4294967296)::text), declared, now + declared)
    ON CONFLICT (is_only_row) DO UPDATE SET incarnation = excluded.incarnation,
        ends = "{schema}".grace_end(g, "{schema}".incarnation(g.xmin::text), now)
      WHERE g.length = declared
    RETURNING ends INTO until;
  IF NOT FOUND THEN RETURN "{schema}".grace_left(declared); END IF;
  -- Only a grant relies on the end, and its flush includes this commit.
  IF until IS NULL THEN RETURN 0; END IF;
  PERFORM "{schema}".require_flush();
  RETURN until - now;
END $$;
