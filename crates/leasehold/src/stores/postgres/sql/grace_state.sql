SELECT pg_has_role(proowner, 'USAGE') AND has_schema_privilege(pronamespace, 'CREATE') AS may_upgrade,
       coalesce(substring(obj_description(p.oid, 'pg_proc') FROM '^Revision (\d+)')::integer, 1) < {grace_revision}
         AS is_outdated
  FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
  WHERE nspname = '{schema}' AND proname = 'submit_with_grace'
    AND EXISTS (SELECT FROM pg_tables WHERE schemaname = '{schema}' AND tablename = 'grace')
