"""The state files, calls and configs of earlier MCP proxies."""
