-- Whether ShedLock's table ($1) can be mirrored. No row if it does not exist.
SELECT (SELECT 'GRANT ' || string_agg(verb, ', ') || format(' ON %s TO %I;', $1, current_user)
          FROM unnest('{SELECT,INSERT,UPDATE}'::text[]) verb
          WHERE NOT has_table_privilege(c.oid, verb)) AS missing_rights,
       (SELECT count(*) = 4 FROM pg_attribute
          WHERE attrelid = c.oid
            AND (attname IN ('name', 'locked_at', 'locked_by')
                 OR attname = 'lock_until' AND atttypid = 'timestamp'::regtype)) AS has_columns
  FROM pg_class c WHERE oid = to_regclass($1)
