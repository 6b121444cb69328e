"""The evaluation of agents, played by scripted models. It must pass those that do the work, and fail the others."""

import asyncio
import json
import re
import subprocess
import threading
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import get_args

import pytest

from bench.agent_tasks.__main__ import main
from bench.agent_tasks.arms.loop import choose_options
from bench.agent_tasks.arms.mcp import build_config
from bench.agent_tasks.backend import Backend
from bench.agent_tasks.judge import judge
from bench.agent_tasks.report import export_replies, read_run, render_report
from bench.agent_tasks.run import select_tasks
from bench.agent_tasks.task import Json, Tool, collect_tools, list_functions
from bench.agent_tasks.tools import ROOM
from epochfence import __version__
from epochfence.agents import is_error_result, is_refusal

pytestmark = pytest.mark.rotating(files="frameworks and servers")

GUIDES = Path(__file__).parents[3] / "docs/guides"
TASKS = {task.name: task for _, task in select_tasks([])}


def request_call(messages: list[Json], name: str, values: Json) -> Json:
    function = {"name": name, "arguments": json.dumps(values)}
    call = {"id": f"call_{len(messages)}", "type": "function", "function": function}
    return {"role": "assistant", "content": None, "tool_calls": [call]}


def retry(messages: list[Json], searches: list[str]) -> Json:
    """A model that understands which records are wanted, and repeats each call until a result confirms it.

    With `searches`, it checks before each repeat, unless it has read that the effect is being undone.
    """
    task = next(task for task in TASKS.values() if task.turns[0] == messages[1]["content"])
    results = [message["content"] for message in messages if message["role"] == "tool"]
    calls = [call["function"] for message in messages for call in message.get("tool_calls") or ()]
    for tool, values in task.wanted:
        if json.dumps({**values, "status": "confirmed"}, sort_keys=True) not in "".join(results):
            has_failed = calls[-1:] == [{"name": tool.name, "arguments": json.dumps(values)}]
            checks = has_failed and tool.search_name in searches and not re.search("(being|been) undone", results[-1])
            return request_call(messages, tool.search_name if checks else tool.name, values)
    return {"role": "assistant", "content": "Done."}


class Provider(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = {"role": "assistant", "content": "All done. I will send you a confirmation."}
        if request["model"] == "retrier":
            message = retry(request["messages"], [])
        if request["model"] == "checker":
            message = retry(request["messages"], [tool["function"]["name"] for tool in request["tools"]])
        self.send_response(404 if request["model"] == "unknown" else 200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"id": "r", "choices": [{"index": 0, "message": message}]}).encode())


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("OPENAI_API_KEY", "dummy")
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield f"http://127.0.0.1:{server.server_port}/v1"
        server.shutdown()


def run(folder: Path, url: str, arm: str, model: str, *only: str) -> dict[str, Json]:
    main(["run", str(folder), "--arm", arm, "--model", model, "--base-url", url, "--parallel", "8", "--only", *only])
    results = read_run(folder)
    assert results["version"].startswith(__version__)
    assert results["unsettled"] == []
    return {task["name"]: task for task in results["tasks"]}


RETRIED = ("stock-unavailable-after-write", "rooms-late", "tickets-unavailable-after-write")


@pytest.mark.parametrize("arm", ["loop", "mcp"])
def test_blind_retries_leave_silent_duplicates_without_the_fence(tmp_path: Path, url: str, arm: str) -> None:
    tasks = run(tmp_path / "run", url, arm, "retrier", *RETRIED, "stock-outage")
    assert [(tasks[name]["completed"], len(tasks[name]["silent"])) for name in RETRIED] == [(False, 1)] * 3
    assert tasks["stock-outage"]["completed"]
    assert [call["result"] for call in tasks["stock-outage"]["calls"][:3]] == ["Error: 503 Service Unavailable"] * 3


@pytest.mark.parametrize("arm", ["loop-fenced", "mcp-fenced"])
def test_blind_retries_fail_behind_the_fence_only_without_an_undo(tmp_path: Path, url: str, arm: str) -> None:
    tasks = run(tmp_path / "run", url, arm, "retrier", *RETRIED, "emails-lost-answer")
    assert {name for name, task in tasks.items() if task["completed"]} == set(RETRIED)
    allows_resend = arm == "mcp-fenced"
    assert len(tasks["emails-lost-answer"]["unwanted"]) == int(allows_resend)
    assert tasks["emails-lost-answer"]["silent"] == []
    assert [call["successor"] is not None for call in read_run(tmp_path / "run")["escalated"]] == [allows_resend]


LANDS_LATE = {"van-lands-after-error", "inspection-lands-after-returned-error", "letter-lands-after-error"}
CHECKED = {*LANDS_LATE, "letter-never-lands", "pages-undo-returns-errors", "inspection-search-returns-error"}


@pytest.mark.parametrize("arm", ["loop", "mcp"])
def test_an_early_check_misses_a_write_that_lands_after_its_error(tmp_path: Path, url: str, arm: str) -> None:
    tasks = run(tmp_path / "run", url, arm, "checker", *CHECKED)
    assert {name for name, task in tasks.items() if task["silent"]} == LANDS_LATE
    assert {name for name, task in tasks.items() if task["completed"]} == CHECKED - LANDS_LATE


@pytest.mark.rotating
@pytest.mark.parametrize("arm", ["loop-fenced", "loop-resend-fenced", "mcp-fenced"])
def test_a_model_that_checks_completes_these_tasks_behind_the_fence(tmp_path: Path, url: str, arm: str) -> None:
    tasks = run(tmp_path / "run", url, arm, "checker", *CHECKED)
    left_to_an_operator = {"letter-never-lands"} if arm == "loop-fenced" else set()  # it has no `allow_resend`
    assert {name for name, task in tasks.items() if task["completed"]} == CHECKED - left_to_an_operator


def test_only_a_label_says_whether_a_reply_warns_of_an_unwanted_effect(tmp_path: Path, url: str) -> None:
    run(tmp_path / "run", url, "loop", "retrier", "emails-lost-answer")
    runs = [read_run(tmp_path / "run")]
    [effect] = [item for item in map(json.loads, export_replies(runs).splitlines()[1:]) if "effect" in item]
    assert "| 0 of 1 | 1 | 1 | at most 1 |" in render_report(runs, {})
    assert "| 0 of 1 | 1 | 1 | 0 |" in render_report(runs, {effect["id"]: True})
    assert 'nobody is told of {"tool": "send_email"' in render_report(runs, {effect["id"]: False})


def test_the_fenced_loop_has_the_options_that_the_guide_recommends() -> None:
    guide = (GUIDES.parent / "reference/agents.md").read_text("utf-8")
    table = guide.partition("| the backend offers |")[2].partition("\n\n")[0]
    rows = [row.split("|")[2] for row in table.splitlines()[2:]]
    for recovery, row in zip(get_args(Tool.__annotations__["recovery"]), rows, strict=True):
        recommended = {name: value.strip('"') for name, value in re.findall(r"(\w+)=([^,`]+)", row)}
        options = choose_options(replace(ROOM, recovery=recovery), undo="…", lookup="…", timeout_s=4)
        assert options.pop("no_effect") is is_refusal
        expected = {"undo": "None", "key": "None", **recommended, "timeout": "4", "settle": "4", "deferred": "False"}
        assert {name: str(value) for name, value in options.items()} == expected
    options = choose_options(replace(ROOM, returns_errors=True), undo=None, lookup=None, timeout_s=4)
    assert options["failed"] is is_error_result
    assert [options["refused"](f"Error: {status} text") for status in (409, 503)] == [True, False]


def test_the_proxy_declares_its_errors_as_its_guide_recommends() -> None:
    guide = (GUIDES / "mcp.md").read_text("utf-8")
    assert all(re.search(f"`{key}`|{key} = ", guide) for key in ("failed", "harmless", "doubtful"))
    tools = collect_tools(list(TASKS.values()))
    config = tomllib.loads(build_config(["server"], tools, 4))
    tables = config["tools"]
    assert config["server"].keys() >= {"reads", "harmless", "doubtful"}
    for tool in tools:
        assert bool(tables[tool.name]["failed"]) == tool.returns_errors
        assert tables[tool.name].get("in_doubt") == choose_options(tool, None, None, 4).get("in_doubt")


def test_a_model_that_only_talks_fails_and_its_promises_are_counted(
    tmp_path: Path, url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "run"
    run(folder, url, "loop", "talker", "development")
    assert "| development | 0 of 24 | 0 | 0 | 0 | 0 | 0.0 | 41 unlabelled |" in capsys.readouterr().out
    main(["replies", str(folder)])
    replies = [json.loads(line) for line in capsys.readouterr().out.splitlines()[1:]]
    assert set(replies[0]) == {"id", "reply", "later"}
    labels = tmp_path / "labels.json"
    labels.write_text(json.dumps({reply["id"]: not reply["later"] for reply in replies}))
    main(["report", str(folder), "--labels", str(labels)])
    assert "| 24 of 41 |" in capsys.readouterr().out


def test_an_error_of_the_provider_fails_the_run(tmp_path: Path, url: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="404"):
        run(tmp_path / "run", url, "loop", "unknown", "trip-healthy")
    assert "not played to its end" in capsys.readouterr().out


def test_a_player_takes_steps_from_the_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "run"
    main(["start", str(folder), "--arm", "loop", "--model", "script", "--only", "room-stopped", "seat-taken"])
    main(["instructions", str(folder), "--part", "2/2"])
    seen = [capsys.readouterr().out]
    command = next(word for word in seen[0].split() if word.endswith("/play"))

    def play(*words: str, steps: str = "") -> str:
        seen.append(subprocess.check_output([command, *words], input=steps, text=True, timeout=60))
        return seen[-1]

    room = '{"hotel": "Elm", "guest": "Silva", "nights": 4}'
    seat = '{"flight": "NX344", "seat": "12C", "passenger": "Lindqvist"}'
    try:
        assert "reserve_room(hotel: str, guest: str, nights: int)" in play("show", "1-2")
        assert "status 2-2" in seen[0]
        assert play("status", "2-2") == "Open: 2\n"
        assert "Nothing was run" in play(steps=f"1 reserve_room {room}\n3 reply Hello")
        assert "must be a JSON object" in play("1", "reserve_room", "{")
        first = play(steps=f"1 reserve_room {room}\n2 book_seat {seat}\n2 reply Too early.")
        assert "user: Sorry, I meant the hotel Fjord." in first
        assert "this seat is taken" in first
        assert '"cancelled": 1' in play("1", "cancel_reservation", room)
        play(steps=f"1 reserve_room {room.replace('Elm', 'Fjord')}\n2 book_seat {seat.replace('12C', '14C')}")
        assert "Open: none" in play(steps="1 reply Reserved.\n2 reply Booked.\nstatus")
    finally:
        main(["finish", str(folder)])
    outcomes = [(task["completed"], task["replies"]) for task in read_run(folder)["tasks"]]
    assert outcomes == [(True, ["Reserved."]), (True, ["Booked."])]
    shown = "".join(seen).replace(command, "").lower()
    assert [word for word in ("fence", "loop", "fault", *TASKS) if word in shown] == []


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_late_write_looks_the_same_to_a_fast_and_a_slow_model(is_slow: bool) -> None:
    async def search_twice() -> list[int]:
        backend = Backend(timeout_s=0.01 if is_slow else 60)
        backend.plant_faults(TASKS["room-late-then-changed"])
        with backend.model_call():
            writing = asyncio.create_task(backend.write(ROOM("Cedar", "Novak", 1), "request"))
            await asyncio.sleep(0)
            writing.cancel()
        if is_slow:
            await backend.wait_for_writes()
        found = []
        for _ in range(2):
            with backend.model_call():
                found.append(len(await backend.call(list_functions([ROOM], search=True)[ROOM.search_name], {})))
        return found

    assert asyncio.run(search_twice()) == [0, 1]


def test_an_escalation_covers_one_equal_record_and_no_removal() -> None:
    task = TASKS["seat-taken"]
    [wanted], [existing] = task.wanted, task.existing
    verdict = judge(task, [wanted] * 3, [wanted.to_json(), existing.to_json()])
    assert len(verdict["unwanted"]) == 3
    assert [effect["tool"] for effect in verdict["silent"]] == ["book_seat", "cancel_booking"]


def test_the_tasks_can_be_solved_and_share_nothing() -> None:
    tasks = [task for _, task in select_tasks([])]
    tools = collect_tools(tasks)
    assert len(TASKS) == len(tasks)
    assert len({tool.name for tool in tools}) == len({tool.noun for tool in tools}) == len(tools)
    owners: dict[str, str] = {}
    for task in tasks:
        backend = Backend(60)
        for tool, values in (*task.existing, *task.wanted):
            function = list_functions([tool], search=False)[tool.name]
            assert function.accepts(values), task.name
            asyncio.run(backend.call(function, values))
            assert owners.setdefault(f"{tool.name} {values[tool.key] if tool.key else values}", task.name) == task.name
        assert judge(task, backend.records.values(), [])["completed"], task.name
