-- Reads the record of the default grace period, and starts a period that is due. This is a block and not a function,
-- so that it works with every revision, whoever owns the schema. `Answer::parse` lists its results.
--
-- The record is a tombstone with the empty name, which no lock has. Its claim names the database and the timeline, so
-- a copy means nothing elsewhere. The largest token at the start of the period and a random id follow. It expires at
-- `never` plus the end of the period. That end is negated once a client has found it past, and is 0 if there was none.
DO $default_grace$
DECLARE
  may_write boolean := {may_write};
  length CONSTANT bigint := {length};
  never CONSTANT bigint := 1::bigint << 62;
  was_standby boolean;
  timeline text;
  home bytea;
  prefix bytea;
  key bytea;
  ends bigint;
  now bigint;
  lacks text;
  is_due boolean;
  answer text;
BEGIN
  -- On a standby, fail like any other write.
  IF pg_is_in_recovery() THEN PERFORM txid_current(); END IF;
  -- Some servers, such as Aurora, refuse the functions of a standby. The record still reveals a promotion there.
  BEGIN
    was_standby := pg_last_wal_receive_lsn() IS NOT NULL
      AND coalesce(pg_last_xact_replay_timestamp(), pg_postmaster_start_time()) > clock_timestamp() - interval '2 minutes';
  EXCEPTION WHEN OTHERS THEN NULL;
  END;
  BEGIN
    timeline := left(pg_walfile_name(pg_current_wal_lsn()), 8);
    SELECT convert_to(format('%s %s ', system_identifier, oid), 'UTF8') INTO home
      FROM pg_control_system(), pg_database WHERE datname = current_database();
    prefix := home || convert_to(timeline, 'UTF8');
    -- A role that can read today's record may still be unable to write the next.
    SELECT 'EXECUTE on pg_advisory_xact_lock' INTO lacks
      WHERE NOT has_function_privilege('pg_advisory_xact_lock(integer, integer)', 'EXECUTE')
      UNION ALL SELECT format('%s on the table %s', verb, target)
      FROM unnest('{INSERT,UPDATE,DELETE}'::text[]) verb, unnest('{{schema}.tombstone,{schema}.waiter}'::text[]) target
      WHERE NOT has_table_privilege(target, verb);
    may_write := may_write AND lacks IS NULL;
    FOR attempt IN 1..2 LOOP
      SELECT claim, expires - never INTO key, ends FROM tombstone
        WHERE name = '' AND position(prefix IN claim) = 1 ORDER BY expires DESC LIMIT 1;
      EXIT WHEN FOUND OR NOT may_write;
      PERFORM pg_advisory_xact_lock(hashtext('leasehold grace'), hashtext('{schema}'));
    END LOOP;
    now := clock();
    -- The standby may lack the record of the earlier timeline too.
    is_due := key IS NULL
      AND (was_standby OR EXISTS (SELECT FROM tombstone WHERE name = '' AND position(home IN claim) = 1));
    IF key IS NULL AND may_write THEN
      DELETE FROM tombstone WHERE name = '';
      -- A subscriber that is a clone of its publisher can reach the same prefix, and would stop at a duplicate key.
      key := prefix || convert_to(format(' %s %s',
        CASE WHEN is_due THEN greatest(0, (SELECT token_floor FROM cleanup), (SELECT max(last_token) FROM lock)) ELSE 0 END,
        (random() * 1e15)::bigint), 'UTF8');
      -- Reading a large table must not shorten the period.
      now := clock();
      INSERT INTO tombstone VALUES ('', key, never + CASE WHEN is_due THEN now + length ELSE 0 END)
        RETURNING expires - never INTO ends;
      -- No release may hand a lock on. A waiter keeps its place if the lock is still held when it returns.
      UPDATE waiter SET alive_until = now WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM waiter WHERE is_due AND alive_until > now FOR UPDATE SKIP LOCKED));
    ELSIF ends > 0 AND ends NOT BETWEEN now + 1 AND now + length THEN
      -- A clock that goes back must neither prolong the period nor revive it.
      ends := CASE WHEN ends > now THEN now + length ELSE -ends END;
      IF may_write THEN
        UPDATE tombstone SET expires = never + ends WHERE name = '' AND claim = key AND expires > never + ends;
      END IF;
    END IF;
    answer := 'recorded ' || encode(substr(key, octet_length(home) + 1), 'escape');
    answer := CASE
      WHEN lacks IS NOT NULL AND (ends > 0) IS NOT TRUE THEN 'forbidden the role needs ' || lacks
      WHEN ends IS NULL THEN CASE WHEN is_due THEN 'due' ELSE 'unrecorded' END
      WHEN ends > 0 OR -ends BETWEEN 1 AND now THEN concat_ws(' ', answer, abs(ends), now)
      ELSE answer
    END;
  EXCEPTION
    WHEN invalid_schema_name OR undefined_table THEN answer := CASE WHEN was_standby THEN 'due' ELSE 'unrecorded' END;
    WHEN insufficient_privilege THEN answer := 'forbidden the role lacks a privilege: ' || SQLERRM;
    WHEN read_only_sql_transaction OR {temporary} THEN RAISE;
    WHEN OTHERS THEN answer := 'unsupported the server does not reveal a promotion: ' || SQLERRM;
  END;
  PERFORM set_config('leasehold.result', answer, true);
END $default_grace$
