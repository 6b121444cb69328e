"""Undoes one call, from the processor's dispatch of its compensation to the OK that closes it.

If `book` times out, its undo runs right away, and again once the booking request can no longer take effect.

- `rules`: pure functions that decide when the tool's undo runs.
- `compensation`: performs the steps of a compensation and waits between them.
- `undo_target`, `effect_lookup`: find the call in the log, and its effect in the backend.
- `undo_lease`: ensures that only one process runs the undo at a time.
"""
