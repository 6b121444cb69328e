"""Journals: durable records that keep a restarted client from repeating work.

A gateway records each tool start and its result. A compensator records each completed undo. For example, a gateway that
crashes after booking a seat resends the recorded result instead of booking again. `file.py` stores a journal in SQLite,
and `sql.py` in PostgreSQL.
"""
