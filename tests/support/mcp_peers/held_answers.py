"""Starts an MCP server, and holds the answers of one of its tools back as long as a file is there.

python tests/support/mcp_peers/held_answers.py TOOL FILE COMMAND...
"""

import json
import subprocess
import sys
import threading
import time
from pathlib import Path

_POLL_S = 0.005


def main() -> None:
    tool, file = sys.argv[1], Path(sys.argv[2])
    server = subprocess.Popen(sys.argv[3:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert server.stdin is not None
    assert server.stdout is not None
    held: set[object] = set()

    def pass_answers() -> None:
        for line in server.stdout or []:
            while json.loads(line).get("id") in held and file.exists():
                time.sleep(_POLL_S)
            sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()

    passing = threading.Thread(target=pass_answers)
    passing.start()
    for line in sys.stdin.buffer:
        message = json.loads(line)
        if message.get("method") == "tools/call" and message["params"]["name"] == tool:
            held.add(message["id"])
        server.stdin.write(line)
        server.stdin.flush()
    server.stdin.close()
    passing.join()


if __name__ == "__main__":
    main()
