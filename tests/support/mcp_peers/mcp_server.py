"""An MCP server with durable effects and no fence, for tests of `epochfence mcp`: seats in a folder that outlives it.

    python -m tests.support.mcp_peers.mcp_server FOLDER

It speaks the protocol itself, line by line, so that it starts at once and says exactly what a test wants to see. A tool
waits for what a test decides: `take_when` and `say_when` name files that must be there before the seat is taken, and
before that is said. `book-soon` is `book` by another name, so that a config may give it another deadline.
"""

import json
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

FOLDER = Path(sys.argv[1]) if __name__ == "__main__" else Path()
_writing = threading.Lock()
_booking = threading.Lock()
_answers: dict[str, Any] = {}
_calls: list[threading.Thread] = []
_POLL_S = 0.005


def held(folder: Path) -> dict[str, str]:
    """The seats that are taken, by their references."""
    found = {}
    for path in (folder / "seats").iterdir():
        with suppress(FileNotFoundError):  # it is being freed
            found[path.name] = path.read_text("utf-8")
    return found


def done(folder: Path) -> list[str]:
    """What the tools have done, in order."""
    journal = folder / "done"
    return journal.read_text("utf-8").splitlines() if journal.exists() else []


def say(message: dict[str, Any]) -> None:
    """One line for the client. With the file `odd`, as some servers do: lines of a log, and ids that become texts."""
    with _writing:
        if (FOLDER / "odd").exists() and "method" not in message:
            sys.stdout.write('INFO answering\n{"level": "info", "method": "GET", "params": ["/"]}\n')
            message = {**message, "id": str(message["id"])}
        sys.stdout.write(json.dumps({"jsonrpc": "2.0", **message}) + "\n")
        sys.stdout.flush()


def note(what: str) -> None:
    """Write down what was done."""
    with _writing, (FOLDER / "done").open("a", encoding="utf-8", errors="replace") as journal:
        journal.write(what + "\n")


def wait_for(name: str) -> None:
    """Wait until a test has made the file. No test makes `never`, so that wait needs no polling."""
    if name == "never":
        threading.Event().wait()
    while name and not (FOLDER / name).exists():
        time.sleep(_POLL_S)


class ToolFailedError(Exception):
    """The tool's result is an error."""


def book(seat: str, order: str = "", take_when: str = "", say_when: str = "", fail: str = "") -> Any:
    """Take a seat, also one that is taken."""
    note(f"begin {seat}")
    wait_for(take_when)
    if fail:
        raise ToolFailedError(fail)
    with _booking:  # the reference is unique only if the journal grows before the next booking reads it
        reference = f"BK{len(done(FOLDER))}"
        draft = FOLDER / "booking.tmp"
        draft.write_text(seat, "utf-8")
        draft.rename(FOLDER / "seats" / reference)
        note(f"book {seat}")
    wait_for(say_when)
    return {"reference": reference, "order": order}


def cancel_booking(reference: str) -> Any:
    """Free the seat of a booking."""
    if (FOLDER / "no-undo").exists():
        note("cancel fails")
        raise ToolFailedError("the provider is away")
    if not (FOLDER / "seats" / reference).exists():
        raise ToolFailedError(f"no booking {reference}")
    (FOLDER / "seats" / reference).unlink()
    note(f"cancel {reference}")
    return "free"


def free_seat(seat: str) -> Any:
    """Free a seat, whoever holds it."""
    for reference, taken in held(FOLDER).items():
        if taken == seat:
            (FOLDER / "seats" / reference).unlink(missing_ok=True)
    note(f"free {seat}")
    return "free"


def mail(to: str, say_when: str = "") -> Any:
    """Cannot be undone."""
    note(f"mail {to}")
    wait_for(say_when)
    return "sent"


def big(size: int, order: str = "") -> Any:
    """A large result."""
    note(f"big {size}")
    return {"data": "x" * size}


def write(name: str, text: str, say_when: str = "") -> Any:
    """Write a note, over what was there."""
    (FOLDER / name).write_text(text, "utf-8")
    note(f"write {name}")
    wait_for(say_when)
    return "written"


def read(name: str) -> Any:
    """Read a note."""
    if not (FOLDER / name).exists():
        raise ToolFailedError("no such note")
    return (FOLDER / name).read_text("utf-8")


def ask(seat: str) -> Any:
    """Ask a person before the seat is taken."""
    say({"id": f"ask-{seat}", "method": "elicitation/create", "params": {"message": f"Seat {seat}?"}})
    while f"ask-{seat}" not in _answers:
        time.sleep(_POLL_S)
    return book(seat) if _answers[f"ask-{seat}"]["action"] == "accept" else "not booked"


TOOLS: dict[str, Callable[..., Any]] = {
    function.__name__: function for function in (book, cancel_booking, free_seat, mail, big, write, read, ask)
}


def listed(name: str, function: Callable[..., Any]) -> dict[str, Any]:
    """A tool as the protocol lists it."""
    names = [name for name in function.__annotations__ if name != "return"]
    required = names[: len(names) - len(function.__defaults__ or ())]
    properties = {name: {"type": "integer" if name == "size" else "string"} for name in names}
    schema = {"type": "object", "properties": properties, "required": required}
    read_only = {"annotations": {"readOnlyHint": True}} if name == "read" else {}
    return {"name": name, "description": function.__doc__, "inputSchema": schema, **read_only}


def call(number: Any, params: dict[str, Any]) -> None:
    """Run a tool and answer."""
    token = (params.get("_meta") or {}).get("progressToken")
    try:
        name = params["name"].partition("-")[0]
        if name not in TOOLS:
            say({"id": number, "error": {"code": -32602, "message": f"Unknown tool: {params['name']}"}})
            return
        if token is not None:
            say({"method": "notifications/progress", "params": {"progressToken": token, "progress": 1}})
        value = TOOLS[name](**params.get("arguments", {}))
        if token is not None:
            say({"method": "notifications/progress", "params": {"progressToken": token, "progress": 2}})
    except (ToolFailedError, TypeError) as error:
        words = f"Input validation error: {error}" if isinstance(error, TypeError) else str(error)
        say({"id": number, "result": {"content": [{"type": "text", "text": words}], "isError": True}})
        return
    text = value if isinstance(value, str) else json.dumps(value)
    result = {"content": [{"type": "text", "text": text}]}
    say({"id": number, "result": result | ({} if isinstance(value, str) else {"structuredContent": value})})


def take(message: Any) -> None:
    """One message of the client, or several."""
    if isinstance(message, list):
        for one in message:
            take(one)
    elif "method" not in message:
        _answers[message["id"]] = message.get("result")
    elif message["method"] == "initialize":
        hello = {"protocolVersion": message["params"]["protocolVersion"], "capabilities": {"tools": {}}}
        say({"id": message["id"], "result": {**hello, "serverInfo": {"name": "seats", "version": "1"}}})
    elif message["method"] == "tools/list":
        say({"id": message["id"], "result": {"tools": [listed(*tool) for tool in TOOLS.items()]}})
    elif message["method"] == "tools/call":
        _calls.append(threading.Thread(target=call, args=[message["id"], message["params"]], daemon=True))
        _calls[-1].start()
    elif message["method"] == "ping":
        say({"id": message["id"], "result": {}})
    elif "id" in message:
        say({"id": message["id"], "error": {"code": -32601, "message": "Method not found"}})
    else:
        note(message["method"])


if __name__ == "__main__":
    (FOLDER / "seats").mkdir(parents=True, exist_ok=True)
    print("the seats are open", file=sys.stderr, flush=True)
    for line in sys.stdin:
        try:
            parsed = json.loads(line)
        except ValueError:
            say({"id": None, "error": {"code": -32700, "message": "Parse error"}})
            continue
        take(parsed)
    while (FOLDER / "stays").exists():  # as many servers do
        time.sleep(_POLL_S)
    for running in _calls:  # those that need no more than a moment
        running.join(0.1)
