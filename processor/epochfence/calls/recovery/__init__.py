"""Follow all of an agent's calls in the log, and move forward those that no caller attends.

Every replica reads every decision. Start at `policy.py`.

- A call is *unfinished* while it is open or not yet fully undone.
- Its *target* is what its undo would affect, by default the tool and its arguments.
- A *sweep* looks for overdue calls, and times them out.

For example, a replica dies during `book(12)`. Another one's sweep times the call out, which orders its undo.
Until that is done, a new `book(12)` waits, because it has the same target.
"""
