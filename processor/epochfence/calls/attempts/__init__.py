"""Runs the tool of an open call. An *attempt* is one start of that tool, and most calls have only one.

- `runner`: the steps of an attempt, and why a tool cannot start twice. Start here.
- `undo_policy`: the default for a call in doubt. It is aborted at its deadline, and `undoing/` takes over.
- `finish_policy`, `retry_rules`: with `in_doubt="finish"`, it stays open, and `finishing/` makes further attempts.
- `lookup`: searches the backend for a lost result.
- `lease`: the right to run an attempt.
- `attempt_state`, `attempt_ledger`: the record of a call's attempts that replicas share through the log.
"""
