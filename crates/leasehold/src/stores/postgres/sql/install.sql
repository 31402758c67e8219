-- Creates or upgrades Leasehold's schema. It can be run repeatedly and concurrently.
-- It gives the user of the store's URL the privileges that it lacks. For any other role, also run:
--   GRANT USAGE ON SCHEMA "{schema}" TO the_role;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "{schema}" TO the_role;
--   GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA "{schema}" TO the_role;{shedlock}
DO $install$
DECLARE
  callers_path text := current_setting('search_path');
  entry_point oid;
  existing record;
  caller text;
  missing record;
BEGIN
PERFORM pg_advisory_xact_lock(hashtext('leasehold'), hashtext('{schema}'));
-- CREATE SCHEMA IF NOT EXISTS needs the privilege to create schemas even if this one exists.
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{schema}') THEN
  CREATE SCHEMA "{schema}";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = '{schema}' AND tablename = 'leasehold_version') THEN
  IF EXISTS (SELECT FROM pg_publication WHERE puballtables) THEN
    RAISE WARNING 'a publication is FOR ALL TABLES, so it includes the tables of the schema {schema}'
      USING HINT = 'Its subscribers stop until they have these tables too.';
  END IF;
  CREATE TABLE "{schema}".leasehold_version (version integer PRIMARY KEY);
END IF;
SET LOCAL search_path = "{schema}", pg_temp;

-- What is installed is read from the catalog, because a dump of the schema or a TRUNCATE leaves no rows.
SELECT p.oid INTO entry_point FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
  WHERE nspname = '{schema}' AND proname = 'submit' AND oidvectortypes(proargtypes) = 'json, regclass';
IF NOT EXISTS (SELECT FROM leasehold_version WHERE version > {version}) THEN

IF entry_point IS NULL AND NOT EXISTS (SELECT FROM leasehold_version) THEN

{tables}
END IF;
IF coalesce(substring(obj_description(entry_point, 'pg_proc') FROM '^Revision (\d+)')::integer, 1) < {revision}
THEN

{functions}
COMMENT ON FUNCTION submit(json, regclass) IS 'Revision {revision}';

-- A function that an upgrade adds gets the callers of the others and, if possible, their owner.
FOR existing IN SELECT signature, proowner::regrole AS owner, coalesce(proacl, acldefault('f', proowner)) AS acl
  FROM pg_proc, unnest(ARRAY['shortcut(text[], bytea[], bytea[], bigint[], bytea[])', 'is_alive(text)',
                             'is_alive(text, bigint, bigint)']) signature
  WHERE oid = entry_point
LOOP
  EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', existing.signature);
  FOR caller IN SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM aclexplode(existing.acl) LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', existing.signature, caller);
  END LOOP;
  BEGIN
    EXECUTE format('ALTER FUNCTION %s OWNER TO %s', existing.signature, existing.owner);
  EXCEPTION WHEN insufficient_privilege THEN NULL;
  END;
END LOOP;
END IF;

{grace}{rows}
END IF;
PERFORM set_config('search_path', callers_path, true);
{grants}END $install$;
