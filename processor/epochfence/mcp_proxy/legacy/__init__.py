"""Support for the state files, calls and configs of older MCP proxy releases."""
