"""`epochfence mcp`: a proxy that fences the tool calls between any MCP client and any MCP server.

A config file lists the fenced tools and their undos. If `book_room` times out, for example, the client gets an error,
and the proxy waits for the late result and then calls `cancel_booking`.

    client <-stdio-> `pipe` <-Unix socket-> `daemon` <-stdio or HTTP-> upstream server

The client launches only the pipe. The daemon is a detached process, so it can undo the calls of a killed client.
`transport/` relays messages, `fence/` handles calls to fenced tools, `deliveries/` tracks which outcomes have reached
their clients, and `authoring/` helps users write a config.
"""

from epochfence.errors import require_posix

require_posix()
