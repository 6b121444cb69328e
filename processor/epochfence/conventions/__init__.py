"""What clients put into events beyond the protocol. The fold reads none of it.

For example, an operator who has cancelled a booking manually sends an ordinary Compensation OK, whose event id starts
with `undone by hand/`.

- `arguments`: the fields in a call's arguments that name its tenant and identify its request.
- `relations`: the labels that link a call to its conversation, its parent and its undo.
- `encrypted`: how a value looks once a keyring has encrypted it.
- `endings`: why a tool had no effect, why an undo failed, and who closed a call.

The formats of ids are in `wire/event_ids.py` and `wire/call_names.py`, because the processor's metrics and retention
read them too. All of these are stored formats. Never change a released value, even one that reads like English.
"""
