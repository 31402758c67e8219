-- Whether ShedLock's table ($1) can be mirrored. No row if it does not exist.
SELECT (SELECT 'GRANT ' || string_agg(verb, ', ') || format(' ON %s TO %I;', $1, current_user)
          FROM unnest('{SELECT,INSERT,UPDATE}'::text[]) verb
          WHERE NOT has_table_privilege(c.oid, verb)) AS missing_rights,
       (SELECT count(*) = 4 FROM pg_attribute
          WHERE attrelid = c.oid
            AND (attname IN ('name', 'locked_at', 'locked_by')
                 OR attname = 'lock_until' AND atttypid = 'timestamp'::regtype)) AS has_columns,
       EXISTS (SELECT FROM pg_index JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[0])
                 WHERE indrelid = c.oid AND indisunique AND indnkeyatts = 1 AND indpred IS NULL
                   AND attname = 'name') AS has_key
  FROM pg_class c WHERE oid = to_regclass($1)
