"""`epochfence mcp`: a fence between any MCP client and any MCP server. A config file names the fenced tools.

A client starts only a pipe (`pipe`) to the daemon of the config (`daemon`). The daemon starts the real servers and
holds the fence. It is a process of its own, so it can undo the calls of a client that was killed.

`transport/` carries the messages, `fence/` decides the calls of fenced tools, and `authoring/` helps to write a config.
"""

from epochfence.errors import require_posix

require_posix()
