"""Tools for writing and validating an MCP proxy config.

`mcp check` compares a config with the tools that its server lists. `mcp probe` is in `testing/probing/mcp/`.
"""
