"""`epochfence archive`: move a log's old records into a directory, where audits can still read them.

    epochfence archive old-calls --older-than 90d --apply

Records older than the *cutoff* (here, 90 days ago) are written as *segments*: numbered exports. They are deleted from
the log only after their segment is verified. A *blocker* is a call or ledger that still needs old records, and so keeps
them in the log. Start at `cluster.py` for Kafka, or `file.py` for SQLite.
"""
