-- What the option `grace` adds. Clients without it use none of this.
DECLARE
  -- Null if it is absent.
  is_old boolean := (SELECT is_outdated FROM ({grace_state}) state);
BEGIN
IF is_old IS NULL THEN
IF entry_point IS NOT NULL AND EXISTS (SELECT FROM pg_publication WHERE puballtables) THEN
  RAISE WARNING 'a publication is FOR ALL TABLES, so it includes the new table {schema}.grace'
    USING HINT = 'Its subscribers stop until they have this table too.';
END IF;

{grace_table}
END IF;
IF is_old IS NOT FALSE THEN

{grace_functions}
COMMENT ON FUNCTION submit_with_grace(json, regclass, bigint) IS 'Revision {grace_revision}';
END IF;
IF is_old IS NULL THEN
-- They get the users of the other tables and functions and, if possible, their owner.
FOR existing IN
  SELECT 'TABLE grace' AS object, relowner::regrole AS owner, coalesce(relacl, acldefault('r', relowner)) AS acl
    FROM pg_class WHERE oid = 'holder'::regclass
  UNION ALL
  SELECT 'FUNCTION ' || signature, proowner::regrole, coalesce(proacl, acldefault('f', proowner))
    FROM pg_proc, unnest(ARRAY['incarnation(text)', 'grace_left(bigint)', 'reclaim(request, bigint)',
                               'grace_end(grace, text, bigint)', 'submit_with_grace(json, regclass, bigint)']) signature
    WHERE oid = 'submit(json, regclass)'::regprocedure
LOOP
  EXECUTE format('REVOKE ALL ON %s FROM PUBLIC', existing.object);
  FOR missing IN SELECT * FROM aclexplode(existing.acl) LOOP
    caller := coalesce(nullif(missing.grantee, 0)::regrole::text, 'PUBLIC');
    EXECUTE format('GRANT %s ON %s TO %s', missing.privilege_type, existing.object, caller);
  END LOOP;
  BEGIN
    EXECUTE format('ALTER %s OWNER TO %s', existing.object, existing.owner);
  EXCEPTION WHEN insufficient_privilege THEN NULL;
  END;
END LOOP;
-- Those privileges must not open this table to roles that policies keep out of the others.
IF (SELECT relrowsecurity FROM pg_class WHERE oid = 'holder'::regclass) THEN
  ALTER TABLE grace ENABLE ROW LEVEL SECURITY;
END IF;
END IF;
END;

