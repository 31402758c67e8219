-- One row, which is written only when a grace period starts or ends. It is locked before any row of `lock`.
CREATE TABLE grace (
  is_only_row boolean PRIMARY KEY CHECK (is_only_row),
  incarnation text NOT NULL,
  length bigint NOT NULL,
  ends bigint -- null once a call has found it past
);
