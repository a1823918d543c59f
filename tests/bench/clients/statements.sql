-- pgbench's TPC-B, sent as seven requests. Each client has its own branch, as if the scale were at least the number of
-- clients. With one branch, all would wait for its lock, which is held for two round trips.
\set aid random(1, 100000)
\set tid :client_id * 10 + random(0, 9)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE client_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE client_branches SET bbalance = bbalance + :delta WHERE bid = :client_id;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :client_id, :aid, :delta, CURRENT_TIMESTAMP);
END;
