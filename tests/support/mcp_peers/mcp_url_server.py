"""The tools of `tests.support.mcp_peers.mcp_server` behind a URL, by the official SDK.

python -m tests.support.mcp_peers.mcp_url_server FOLDER PORT
"""

import sys
from pathlib import Path

from mcp.server.mcpserver import MCPServer

from tests.support.mcp_peers import mcp_server


def main() -> None:
    mcp_server.FOLDER = Path(sys.argv[1])
    (mcp_server.FOLDER / "seats").mkdir(parents=True, exist_ok=True)
    server = MCPServer("seats")
    for name in ("book", "cancel_booking", "free_seat", "mail", "big"):
        server.add_tool(mcp_server.TOOLS[name])
    server.add_tool(mcp_server.book, name="book-soon")
    server.run("streamable-http", port=int(sys.argv[2]))


if __name__ == "__main__":
    main()
