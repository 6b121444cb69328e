"""Conventions for the fields of an event. Clients write them and readers read them, but the fold ignores them.

- `remarks`: a reason or an error in the id of an event.
- `closings`: the OK by which an operator or a fence says that an effect is gone, or stays.
- `failed_undos`: a tool without an undo, and an undo that another try cannot help.
- `finishing`: a call that a fence finishes when it is in doubt.
- `no_effect`: the payload of a tool that had no effect.
- `questions`: an event that changes nothing, and asks for the state of a call.
- `right_to_start`: which planner starts a tool.
- `relations`: the labels and ids that say how calls belong together.
- `ledgers`: the names and entries of the ledgers of fenced calls.
- `tries`: the ledger of a finishing call's tries.

These are stored formats. A released value never changes, even if it reads like English.
"""
