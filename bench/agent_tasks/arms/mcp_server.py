"""An MCP server on stdio, in front of one task's backend.

Each conversation starts one, so it does without the SDK, whose import takes seconds.
"""

import json
import os
import sys
import threading
from typing import Any

from bench.agent_tasks.socket_client import send

PROTOCOL_VERSION = "2025-11-25"
_OUTPUT_LOCK = threading.Lock()


def answer(request: dict[str, Any]) -> None:
    response = {"jsonrpc": "2.0", "id": request["id"]}
    match request["method"]:
        case "initialize":
            server = {"name": "backend", "version": "1"}
            response["result"] = {
                "protocolVersion": PROTOCOL_VERSION,
                "capabilities": {"tools": {}},
                "serverInfo": server,
            }
        case "ping":
            response["result"] = {}
        case "tools/list" | "tools/call":
            response["result"] = send(sys.argv[1], {**request, "account": os.environ["BACKEND_ACCOUNT"]})
        case _:
            response["error"] = {"code": -32601, "message": "Method not found"}
    with _OUTPUT_LOCK:
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    for message in map(json.loads, sys.stdin):
        if "id" in message:  # a cancellation cannot recall a request that the backend has
            threading.Thread(target=answer, args=[message], daemon=True).start()
