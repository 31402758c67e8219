SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = '{schema}' AND tablename = 'grace')
   AND EXISTS (SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
                 WHERE nspname = '{schema}' AND proname = 'submit_with_grace') AS has_grace
