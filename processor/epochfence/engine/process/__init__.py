"""The processes behind `epochfence run` on Kafka.

The parent checks the cluster (preflight.py) and keeps one worker running per *slot*, a fixed member name in the
consumer group (supervisor.py). Each worker restores its partitions (assignment.py), decides their events (worker.py),
and serves health and metrics (status_server.py). health.py says when a worker is ready, and acl_wait.py keeps it
waiting while ACLs are missing.
"""
