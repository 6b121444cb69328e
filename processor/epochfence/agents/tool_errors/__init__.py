"""Stores the exceptions of tools, and rebuilds them on replay. `clients/tool_errors/` classifies them."""
