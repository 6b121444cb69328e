"""An MCP server of texts under keys, and of rows, with the habits of public servers. Its state is a JSON file.

    python store_server.py FILE [HABIT ...]

- `framed`: `get` puts words around the value.
- `german`: it says in German that there is no value.
- `overwrites`: `create_note` succeeds on a note that exists.
- `tags`: it has tags, and `add_tags` answers with the new ones. With `all-tags`, it answers with all.
- `contacts`: it has contacts. With `known-contacts`, `create_contact` answers with a contact that exists.
  With `numbers`, the ids are numbers, and `create_contact` counts its calls in the store.
- `blind`: only `browse`, which is not in `READS`, shows the notes.
- `once`: `create_note` refuses a name that was ever used. `query`: one tool both reads and writes.
  With `quiet`, it reports success for such a name, and does nothing.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

HABITS = sys.argv[2:]
READS = 'reads = ["get", "read_note", "list_rows", "list_contacts"]'
"""The line for its config, because it has no hints."""
Store = dict[str, Any]


class RefusedError(Exception):
    """The tool's result is an error."""


def get(store: Store, key: str) -> str:
    if key not in store:
        return f"Unter {key} steht nichts" if "german" in HABITS else f"Key not found: {key}"
    if "framed" in HABITS:
        return f"The value of {key} has {len(store[key])} characters:\n{store[key]}\n(end)"
    return str(store[key])


def put(store: Store, key: str, value: str) -> str:
    store[key] = value
    return "stored"


def delete(store: Store, key: str) -> str:
    return f"Error: no such key {key}" if store.pop(key, None) is None else "deleted"


def create_note(store: Store, path: str, content: str = "") -> str:
    if path in store and "overwrites" not in HABITS:
        raise RefusedError("there is such a note already")
    if "once" in HABITS:
        if store.get("used") == path:
            if "quiet" in HABITS:
                return f"created {path}"
            raise RefusedError("that name is retired")
        store["used"] = path
    store[path] = content
    return f"created {path}"


def read_note(store: Store, path: str) -> str:
    if path not in store:
        raise RefusedError(f"the note {path} does not exist")
    return str(store[path])


def browse(store: Store, folder: str) -> str:
    if folder != "notes":
        raise RefusedError(f"folder {folder} not found")
    return json.dumps(sorted(store))


def delete_note(store: Store, path: str) -> str:
    read_note(store, path)
    del store[path]
    return "deleted"


def insert_rows(store: Store, start: int, count: int = 1) -> str:
    store["rows"][start:start] = [""] * count
    return f"Inserted {count} rows"


def delete_rows(store: Store, start: int, count: int = 1) -> str:
    del store["rows"][start : start + count]
    return "deleted"


def lock_table(store: Store) -> str:
    store["rows"] = [row for row in store["rows"] if row != "locked"] + ["locked"]
    return "locked"


def unlock_table(store: Store) -> str:
    store["rows"] = [row for row in store["rows"] if row != "locked"]
    return "unlocked"


def list_rows(store: Store) -> str:
    return json.dumps(store.get("rows"))


def add_tags(store: Store, tags: list) -> dict:
    if set(tags) & set(store["rows"]):
        raise RefusedError("a tag is there already")
    store["rows"] += tags
    return {"tags": store["rows"] if "all-tags" in HABITS else tags}


def remove_tags(store: Store, tags: list) -> str:
    store["rows"] = [row for row in store["rows"] if row not in tags]
    return "removed"


def create_contact(store: Store, text: str, mode: str = "new") -> dict:
    known = [key for key in store if store[key] == text and "known-contacts" in HABITS]
    key = known[0] if known else f"contact-{len(store)}"
    store[key] = text
    if "numbers" in HABITS:
        store["calls"] = "x" + store.get("calls", "")
        return {"id": int(key)}
    return {"id": key}


def delete_contact(store: Store, id: str, revision: str = "") -> str:
    return delete(store, str(id))


def list_contacts(store: Store) -> str:
    return json.dumps(store)


def query(store: Store, key: str, value: str = "") -> str:
    return put(store, key, value) if value else get(store, key)


ALL: list[Callable[..., Any]] = [get, put, delete, create_note, read_note, delete_note]
ALL += [insert_rows, delete_rows, lock_table, unlock_table, list_rows]
ALL += [add_tags, remove_tags] * ("tags" in HABITS)
ALL += [create_contact, delete_contact, list_contacts] * ("contacts" in HABITS)
ALL += [query] * ("query" in HABITS) + [browse] * ("blind" in HABITS)
GIVES = {"add_tags": {"tags": {"type": "array"}}, "create_contact": {"id": {"type": "string"}}}
LEFT_OUT = {"get": "blind", "read_note": "blind"}
TOOLS = {one.__name__: one for one in ALL if LEFT_OUT.get(one.__name__) not in HABITS}


def listed(name: str, function: Callable[..., str]) -> dict[str, Any]:
    kinds = {one: kind for one, kind in function.__annotations__.items() if one not in ("store", "return")}
    properties = {one: {"type": {int: "integer", list: "array"}.get(kind, "string")} for one, kind in kinds.items()}
    required = list(kinds)[: len(kinds) - len(function.__defaults__ or ())]
    tool = {"name": name, "inputSchema": {"type": "object", "properties": properties, "required": required}}
    return tool | ({"outputSchema": {"type": "object", "properties": GIVES[name]}} if name in GIVES else {})


def result_of(method: str, params: dict[str, Any]) -> dict[str, Any]:
    if method == "initialize":
        return {"protocolVersion": params["protocolVersion"], "capabilities": {}, "serverInfo": {"name": "store"}}
    if method != "tools/call":
        return {"tools": [listed(*one) for one in TOOLS.items()]}
    file = Path(sys.argv[1])
    store = json.loads(file.read_text())
    try:
        if params["name"] == "browse" and not params["arguments"]:
            raise RefusedError("Input validation error: 'folder' is a required property")
        text = TOOLS[params["name"]](store, **params["arguments"])
    except RefusedError as error:
        return {"content": [{"type": "text", "text": str(error)}], "isError": True}
    file.write_text(json.dumps(store))
    if isinstance(text, dict):
        return {"content": [{"type": "text", "text": json.dumps(text)}], "structuredContent": text}
    return {"content": [{"type": "text", "text": text}]}


if __name__ == "__main__":
    for request in map(json.loads, sys.stdin):
        if "id" in request:
            result = result_of(request["method"], request.get("params", {}))
            print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}), flush=True)
