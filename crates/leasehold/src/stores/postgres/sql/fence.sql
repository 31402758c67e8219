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
