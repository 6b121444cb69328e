"""`epochfence mcp probe`, which tests a config's undo on the user's real MCP server.

`probe` runs the phases on a `target`. The server may hold data that matters, so `undo_trial` guards each write, and the
probe leaves out the scenarios that would harm it, such as an undo for a call that was never sent.
"""
