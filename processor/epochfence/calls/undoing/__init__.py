"""Undoes one call, from the processor's dispatch of its compensation to the OK that closes it.

If `book` times out, its undo runs right away, and again once the booking request can no longer take effect.

- `compensation`: the entry point, and the steps of one attempt.
- `undo_target`: finds the call in the log.
- `tool_stop`, `nested_undo`: keep the tool from running again, and undo the calls that it made.
- `later_calls`: protects a later call on the same object from a repeated undo.
- `tool_progress`, `rules`, `stage_runner`: collect the inputs, decide when the tool's undo is due, and run it.
- `stage_coordinator`, `undo_lease`: ensure that only one process runs the undo at a time.
- `guard`, `shutdown`: stop an undo that is obsolete or due too late.
"""
