"""Undoes one call, from the processor's dispatch of its compensation to the OK that closes it.

If `book` times out, its undo runs right away, and again once the booking request can no longer take effect.

Read `compensation`, which has the steps, and then `stage_runner`, which calls the tool's undo. They use:

- `undo_target`: finds the call in the log.
- `tool_progress`, `rules`: work out how far the tool got, and when its undo is due.
- `stage_coordinator`, `undo_lease`: ensure that only one process runs the undo at a time.
- `later_calls`: protects a later call on the same object from a repeated undo.
- `guard`, `shutdown`: stop an undo that is obsolete or due too late.
- `early_close`: repeats an undo that a replica with a shorter `settle` has closed too soon.
"""
