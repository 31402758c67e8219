  -- Restores the hold of the request `r`, whose token is in `victim_token`, and sets `outcome`. A TTL of 0 only asks,
  -- and changes nothing. The enclosing code has opened the lock, deleted its expired holders, and set `is_default`.
  -- For the default, `first_floor` is the largest token that the database had when the period began.
  <<rules>>
  DECLARE
    own_token bigint := r.victim_token + r.tokens - 1;
    last bigint := (SELECT last_token FROM lock WHERE name = r.name);
    other holder;
    joins boolean;
    ignores_tokens boolean;
  BEGIN
    outcome := 'not held';
    SELECT * INTO other FROM holder WHERE name = r.name ORDER BY claim LIMIT 1;
    -- ShedLock observes no grace, and has no token that would show that its hold has ended.
    IF other.claim = '' THEN
      IF is_row_locked(r.name) THEN outcome := 'row locked'; END IF;
      EXIT rules;
    END IF;
    joins := r.mode <> 'x' AND left(r.mode, 1) = left(coalesce(other.mode, r.mode), 1);
    ignores_tokens := joins;
    -- A default grace period is shorter than a lease, so this hold may have had a successor. It must find room
    -- beside any later holder. If the cleanup has deleted the lock's row, only the floor shows that there was one.
    -- Locks that were reclaimed and released in this period raise the floor too, but that must not count.
    IF is_default THEN
      IF last IS NULL THEN last := least(first_floor, (SELECT token_floor FROM cleanup)); END IF;
      IF joins AND last > own_token THEN
        ignores_tokens := other.mode IS NOT NULL AND can_join(r.mode, other.mode,
          (SELECT coalesce(sum(permits(mode)), 0)::bigint FROM holder WHERE name = r.name AND claim <> r.claim));
      END IF;
    END IF;
    EXIT rules WHEN last > own_token AND NOT ignores_tokens;
    -- A question follows a release, which may have left the tombstone. Otherwise that is from a revocation.
    EXIT rules WHEN (r.ttl > 0 OR is_default AND NOT r.is_suspect)
      AND EXISTS (SELECT FROM tombstone WHERE name = r.name AND claim = r.claim);
    outcome := 'reclaimed';
    EXIT rules WHEN r.ttl = 0;
    IF NOT joins THEN DELETE FROM holder WHERE name = r.name AND claim <> r.claim; END IF;
    -- A stale copy of the database may still show the claim as a waiter, as it was before its hand-off.
    DELETE FROM waiter WHERE name = r.name AND claim = r.claim;
    UPDATE lock SET last_token = own_token WHERE name = r.name AND coalesce(last_token, 0) < own_token;
    INSERT INTO holder AS h
      VALUES (r.name, r.claim, r.mode, r.victim_token, least(r.victim_token, now), now + r.ttl, r.record)
      ON CONFLICT (name, claim) DO UPDATE
        SET mode = excluded.mode, token = excluded.token, expires = greatest(h.expires, excluded.expires);
  END;
