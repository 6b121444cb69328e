"""What a caller reads about a call that has ended without a result: the cause, the effect, and what is safe now.

    book was not done: it failed (HTTPError: 503 Service Unavailable).
    Whatever it did is being undone automatically.
    You may retry it, correct it, or try something else.

`facts` reads the log, `rules` chooses the advice, and `texts` words it. Agents and the MCP proxy share all three.
"""
