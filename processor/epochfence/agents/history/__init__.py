"""Keep a model's chat history consistent with the log of its tool calls.

Example: `book(seat=12)` succeeds, and the process crashes before the result is saved to the history. The model would
book again. So before each model request, the history is compared with the log and repaired.

- A *lost* (or missed) call is in the log, but its result is not in the history. *Restoring* adds it back.
- A *note* is text added for the model, for example to say that a call was undone.
- A *bookmark* is a cursor into the conversation's ledger (its append-only list of calls), saved with the history.
- A *turn* is a user message and everything up to the model's final reply.

Start with `rules`. Then read `turn_reader` and `history_comparison`, which find what to add, and `ordering`, which
decides where it goes.
"""
