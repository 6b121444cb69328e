"""Builds the message that a model gets when a call ends without a result.

The message gives the cause, the status of the side effect, and what is safe to do next:

    book was not done: it failed (HTTPError: 503 Service Unavailable).
    Any partial or late effect is being undone automatically, so do not undo it yourself.
    You may retry it, correct it, or try something else.

`inputs` reads the log, `rules` chooses the advice, and `texts` formats it, for agents and MCP alike.
"""
