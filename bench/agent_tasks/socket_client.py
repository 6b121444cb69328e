"""Sends one request to a Unix socket. As a script it sends steps: its arguments, or else the lines of its input."""

import json
import socket
import sys
from pathlib import Path


def send(path: str | Path, request: object) -> object:
    with socket.socket(socket.AF_UNIX) as link, link.makefile("rb") as answers:
        link.connect(str(path))
        link.sendall(json.dumps(request).encode() + b"\n")
        if line := answers.readline():
            return json.loads(line)
    raise ConnectionError("the server has failed")


if __name__ == "__main__":
    steps = " ".join(sys.argv[1:]).replace("\n", " ") or sys.stdin.read()
    try:
        print(send(Path(__file__).with_name("socket"), {"steps": steps}))
    except OSError as error:
        sys.exit(f"No answer: {error}")
