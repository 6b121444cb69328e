"""A server with state in its memory and in the folder of its first argument. It needs only the standard library."""

import fcntl
import json
import os
import resource
import sys
import threading
import time
from pathlib import Path

items = []


def add(item):
    items.append(item)
    return ",".join(items)


def edit(text):
    (folder / "source").write_text(text)
    return "saved"


def build(gate):
    source = (folder / "source").read_text()
    (folder / f"{gate}.started").touch()
    until_s = time.monotonic() + 120
    while not (folder / gate).exists() and time.monotonic() < until_s:
        time.sleep(0.02)
    with (folder / "builds").open("a") as builds:
        print(source, file=builds)
    return f"built {source}"


def inheritance():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    return json.dumps([os.umask(0), os.nice(0), limits, os.read(7, 99).decode(), dict(os.environ)], sort_keys=True)


def serve(request):
    result = {"tools": [{"name": tool.__name__} for tool in (add, edit, build, inheritance)]}
    if request["method"] == "tools/call":
        words = globals()[request["params"]["name"]](**request["params"]["arguments"])
        result = {"content": [{"type": "text", "text": words}]}
    os.write(1, json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}).encode() + b"\n")


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    if "--lock" in sys.argv:
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    for message in map(json.loads, sys.stdin):
        if "id" in message:
            threading.Thread(target=serve, args=[message], daemon=True).start()
    if "--stay" in sys.argv and not os.fork():
        time.sleep(20)
