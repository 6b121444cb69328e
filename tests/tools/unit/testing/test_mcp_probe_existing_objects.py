"""`mcp probe` never sends an undo for an object that its reads showed before the call."""

import asyncio
import json
import sys

import pytest

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.authoring.check import format_new_config
from epochfence.testing.probing.mcp import probe

SERVER = """
import json, pathlib, sys

store, writer, reader, required = pathlib.Path(sys.argv[1]), *sys.argv[2:]
writes = 0


def describe(name, parameters, required=()):
    schema = {"type": "object", "properties": dict.fromkeys(parameters, {}), "required": required}
    return {"name": name, "inputSchema": schema}


def call(name, arguments):
    global writes
    people = json.loads(store.read_text())
    named = arguments.get("who", people)
    named = named if isinstance(named, list) else [named]
    if name == "get_statistics":
        return "x" * writes
    if name == reader:
        return [person for person in people if person in named] or "not found"
    writes += 1
    others = [person for person in people if person not in named]
    store.write_text(json.dumps(others + named if name == writer else others))
    return "ok"


for line in sys.stdin:
    request = json.loads(line)
    if request["method"] == "tools/call":
        answer = call(request["params"]["name"], request["params"]["arguments"])
        result = {"content": [{"type": "text", "text": json.dumps(answer)}]}
    else:
        tools = [describe(name, ["who", "team", "force"], ["who"]) for name in (writer, "delete_people")]
        tools += [describe(reader, required.split(), required.split()), describe("get_statistics", [])]
        result = {"protocolVersion": "2025-11-25", "capabilities": {"tools": {}}, "tools": tools}
    if "id" in request:
        print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}), flush=True)
"""


@pytest.fixture
def run_probe(tmp_path, monkeypatch):
    def run(who, writer="create_people", read_by="", constants=""):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        store, config, server = tmp_path / "people.json", tmp_path / "fence.toml", tmp_path / "server.py"
        store.write_text('["Ada", 7]')
        server.write_text(SERVER)
        head = format_new_config(config, [sys.executable, str(server), str(store), writer, "list_people", read_by])
        head = head.replace("reads = []", 'reads = ["list_people", "get_statistics"]')
        template = f'who = "$.arguments.who", team = "$.arguments.team?"{constants}'
        config.write_text(f'{head}\n[tools.{writer}]\nundo = "delete_people"\nundo_arguments = {{ {template} }}\n')
        arguments = {"who": who} | ({"team": "blue"} if read_by == "team" else {})
        with pytest.raises(EpochfenceError) as raised:  # an undo by name is wrong on this server
            asyncio.run(probe.McpProbe(config, writer, arguments, lambda _: None).run_unfenced())
        return set(json.loads(store.read_text())), str(raised.value)

    return run


@pytest.mark.parametrize(
    ("who", "options"),
    [
        (["Ada", "Bob"], {}),
        (["Bob", "Ada"], {"read_by": "team"}),
        ("Ada", {"constants": ", force = true"}),
        ("Ada", {"constants": ', force = "hard"'}),
        ("Ada", {"writer": "save_people"}),
    ],
)
def test_a_listed_object_stops_the_probe_before_its_call(run_probe, who, options):
    people, message = run_probe(who, **options)
    assert people == {"Ada", 7}
    assert "seems to exist" in message


@pytest.mark.parametrize(
    ("who", "options"),
    [
        ([7, 8], {}),
        (["Ada", "Bob"], {"read_by": "who"}),
        (["Ada", "Bob"], {"writer": "enrol_people"}),
        ("Ada", {"read_by": "who"}),
    ],
)
def test_an_object_that_the_call_did_not_add_is_not_undone(run_probe, who, options):
    people, message = run_probe(who, **options)
    assert people >= {"Ada", 7}
    assert "was not sent" in message


@pytest.mark.parametrize("read_by", ["", "team", "who"])
def test_new_objects_are_probed_and_removed(run_probe, read_by):
    people, message = run_probe(["Bob", "Cy"], read_by=read_by)
    assert people == {"Ada", 7}
    assert "seems to exist" not in message
