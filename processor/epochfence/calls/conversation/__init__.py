"""Track what a model has been told about the calls of its conversation. Start at `updates.py`.

A chat history can lose a call in a crash, so the log keeps its own list of each conversation's requests, a *ledger*.

- A *bookmark*, saved with the history, marks how much of that list the model has seen.
- A call is *lost* if the history lacks its result.
- An outcome is *interim* if it can still change, as "is being undone" can.
- A *turn* is a user's message and the agent's work on it.

For example, `book` succeeds, and its process dies before it saves the history. The next turn finds the call after the
bookmark, and tells the model of it.
"""
