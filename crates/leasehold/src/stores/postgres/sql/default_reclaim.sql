-- Restores holds during the default grace period. Its result has the outcome of each request, separated by commas.
DO $default_reclaim$
DECLARE
  is_default CONSTANT boolean := true;
  first_floor CONSTANT bigint := {floor};
  ends CONSTANT bigint := {ends};
  mirror CONSTANT regclass := {mirror}::regclass;
  requests CONSTANT json := {requests};
  r request;
  l lock;
  now bigint;
  outcome text;
  outcomes text[];
BEGIN
  PERFORM require_flush();
  FOR r IN SELECT * FROM json_populate_recordset(NULL::request, requests) ORDER BY name, item LOOP
    l := open_lock(r.name, mirror);
    -- The row is locked by now, so no grant from after the period can precede an accepted reclaim.
    now := clock();
    DELETE FROM holder WHERE name = r.name AND expires <= now;
    outcome := 'not held';
    IF now < ends AND (l.shedlock <> mirror::text) IS NOT TRUE THEN
{reclaim}
    END IF;
    outcomes[r.item] := outcome;
    IF l.shedlock IS NOT NULL THEN PERFORM export_shedlock(l); END IF;
  END LOOP;
  PERFORM set_config('leasehold.result', array_to_string(outcomes, ','), true);
END $default_reclaim$
