-- The facts about the server that `doctor` judges, in one row.
WITH sessions AS (
  SELECT *, concat('the transaction of process ', pid, ' in the database ' || nullif(datname, current_database())) AS owner
    FROM pg_stat_activity WHERE pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
), snapshots (owner, since, transactions, has_written) AS (
  -- Never empty, because of this statement. The start of another role's transaction is usually hidden.
  SELECT owner, xact_start, age(backend_xmin), false FROM sessions WHERE datname = current_database() OR datname IS NULL
  UNION ALL
  -- A transaction that has written makes all later snapshots as old as itself, in every database.
  SELECT owner, xact_start, age(backend_xid), true FROM sessions
  UNION ALL
  SELECT concat('prepared transaction ', transaction, ' in the database ' || nullif(database, current_database())),
         prepared, age(transaction), true
    FROM pg_prepared_xacts
  UNION ALL
  SELECT 'replication slot ' || slot_name, NULL, age(xmin), false FROM pg_replication_slots
)
SELECT current_setting('server_version') AS version,
       current_setting('server_version_num')::integer AS version_number,
       current_setting('transaction_read_only')::boolean AS is_read_only,
       current_setting('fsync')::boolean AS fsync,
       current_setting('synchronous_commit') AS synchronous_commit,
       current_setting('synchronous_standby_names') AS synchronous_standbys,
       current_setting('autovacuum')::boolean AND current_setting('track_counts')::boolean AS autovacuum,
       (SELECT count(*) FROM pg_stat_replication) AS standbys,
       -- Null if there is none, or if the role may not see their state.
       (SELECT bool_or(sync_state IN ('sync', 'quorum')) FROM pg_stat_replication) AS has_synchronous,
       owner AS snapshot_owner,
       extract(epoch FROM clock_timestamp() - since)::bigint / 60 AS snapshot_minutes,
       transactions AS snapshot_transactions
  FROM snapshots WHERE transactions IS NOT NULL
  ORDER BY transactions DESC, has_written AND since IS NULL DESC, since LIMIT 1
