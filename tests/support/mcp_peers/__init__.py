"""MCP clients and servers for the tests of the proxy."""
