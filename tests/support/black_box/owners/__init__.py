"""Three users of one customer, each in a chat of their own, on two replicas that crash. Nobody loses what is theirs.

- The users repeat each other's keys. Whom a tool would refuse never reads its result, an order is paid once, and a
  ticket stays while any chat has been promised it.
- A person edits a page while a write to it is in doubt. No undo erases the edit, and a write that was not done is
  undone or escalated. Without an edit, nobody is paged for a write that the arguments or `after=` explain.

`plan` draws the tools and the steps, `desk` is the backend with its tools, and `play` runs and judges them.
"""
