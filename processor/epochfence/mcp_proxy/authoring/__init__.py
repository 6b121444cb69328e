"""Tools for writing and validating an MCP proxy config.

`mcp check` guesses undos from tool names and schemas, such as `delete_issue` for `create_issue`. `mcp serve --observe`
records the result fields that schemas omit. `mcp probe` tests a guess on the real server and stores a *proof*, without
which `check --apply` does not activate it.
"""
