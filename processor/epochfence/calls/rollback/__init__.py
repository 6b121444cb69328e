"""Rolls back a single call, the calls nested in a parent call, or the calls of a conversation.

If a conversation called `book_flight` and then `book_hotel`, its rollback undoes the hotel and then the flight. The
request is stored in the log first, so any replica can complete it after a crash.

- Choosing a conversation's calls: `rollbacks`, `ranges`. `rollback_store` stores the request.
- Planning, without I/O: `plan`, `plan_holds`. `plan_loader` does their reads and writes.
- Undoing: `execution` has the entry points, `step_executor` undoes each call, and `reports` has the result types.
- Reference counting for calls that are shared through a key: `holding`.
- Calls that expire during a rollback: `retention`, `undo_targets`, `expiry_reports`.
- `epochfence undo`: `operator_rollback`, `undo_forecast`.
- `epochfence resolve --no-effect` on a call with nested calls: `undone_by_hand`.
"""
