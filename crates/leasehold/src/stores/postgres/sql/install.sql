-- Creates or upgrades Leasehold's schema. It can be run repeatedly and concurrently.
-- If another role takes the locks, then also run:
--   GRANT USAGE ON SCHEMA "{schema}" TO the_role;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "{schema}" TO the_role;{shedlock}
DO $install$
DECLARE
  callers_path text := current_setting('search_path');
BEGIN
PERFORM pg_advisory_xact_lock(hashtext('leasehold'), hashtext('{schema}'));
-- CREATE SCHEMA IF NOT EXISTS needs the privilege to create schemas even if this one exists.
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{schema}') THEN
  CREATE SCHEMA "{schema}";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = '{schema}' AND tablename = 'leasehold_version') THEN
  CREATE TABLE "{schema}".leasehold_version (version integer PRIMARY KEY);
END IF;
SET LOCAL search_path = "{schema}", pg_temp;

{migrations}
PERFORM set_config('search_path', callers_path, true);
END $install$;
