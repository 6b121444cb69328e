"""The internals of `epochfence.agents.fastmcp`, the adapter for FastMCP."""
