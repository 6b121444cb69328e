"""`epochfence mcp` between a client and a server that knows nothing of it, with its log in a file and on a broker."""

import json
import os
import resource
import signal
import socket
import subprocess
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from epochfence.mcp_proxy.status import STATE_RUNNING
from tests.support.mcp_peers import node_packages
from tests.support.mcp_peers.mcp_client import Client, Fence, log_in_file, variables_of, words
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.fenced import Fenced
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BY_RESULT = 'undo = "cancel_booking"\nundo_arguments = { reference = "$.result.structuredContent.reference" }\n'
BY_ARGUMENTS = 'undo = "free_seat"\nundo_arguments = { seat = "$.arguments.seat" }\n'
TOOLS = f"""
other_tools = "pass"
[tools.book]
{BY_RESULT}
[tools.book-soon]
timeout_s = 0.5
{BY_RESULT}
absent = "no booking"
[tools.book-known]
{BY_RESULT}
harmless = "sold out"
[tools.book-seat]
timeout_s = 0.5
{BY_ARGUMENTS}
[tools.book-place]
harmless = "it is taken"
{BY_ARGUMENTS}
[tools.book-order]
key = "$.arguments.order"
{BY_RESULT}
[tools.ask]
timeout_s = 10
{BY_ARGUMENTS}
[tools.mail]
timeout_s = 0.5
[tools.mail-slowly]
timeout_s = 11
[tools.big]
key = "$.arguments.order"
[tools.write]
timeout_s = 0.5
before = "read"
before_arguments = {{ name = "$.arguments.name" }}
undo = "write"
undo_arguments = {{ name = "$.arguments.name", text = "$.before.text" }}
"""


@pytest.fixture(scope="module", params=["file", "broker"])
def log(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The settings of the log: a file, or a real broker with a real processor."""
    if request.param == "file":
        return log_in_file(tmp_path_factory.mktemp("log"))
    fenced: Fenced = request.getfixturevalue("fenced")
    return variables_of(fenced)


@pytest.fixture(scope="module")
def seats(log: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fence]:
    """One config and one daemon for the tests that kill none: each takes seats of its own."""
    with Fence(tmp_path_factory.mktemp("seats"), TOOLS, linger_s=600, **log) as fence:
        yield fence


@pytest.fixture(scope="module")
def client(seats: Fence) -> Iterator[Client]:
    with seats.client() as client:
        yield client
        seats.let("the end")  # the proxy ends only when its server has answered every call


@pytest.fixture
def own(log: dict[str, str], tmp_path: Path) -> Iterator[Fence]:
    """A daemon that a test may kill."""
    with Fence(tmp_path / "own", TOOLS, linger_s=600, **log) as fence:
        yield fence


def too_late(client: Client, tool: str, *, progress: str | None = None, **arguments: str) -> str:
    """Call a tool that does not answer, and return what the model is told. A slow machine may not even begin it.

    `progress`: the token for the tool's progress.
    """
    meta = {"_meta": {"progressToken": progress}} if progress else {}
    while True:
        said = words(client.result(client.ask("tools/call", name=tool, arguments=arguments, **meta)))
        if "was not started" not in said:
            return said


# ---- what passes through ------------------------------------------------------------------------------------------


def test_everything_but_a_fenced_call_passes_as_the_bytes_that_it_came_in(seats: Fence, tmp_path: Path) -> None:
    said = [
        b'{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-03-26","capabilities":{}}}',
        b'{"jsonrpc": "2.0",  "id": "\\u0066our", "method":"tools/list", "odd": 1.0}',
        b"no JSON at all",
        b'{"id":3,"method":"tools/call","params":{"name":"free_seat","arguments":{"seat":"\xc3\xa9 none"}}}',
        b'[{"id":5,"method":"ping"},{"id":6,"method":"nothing/such"}]',
        b'{"jsonrpc":"2.0","id":7,"method":"tools/call"}',
    ]
    heard, answers = [], tmp_path / "answers"
    options = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "env": environment() | seats.variables}
    seats.data.mkdir(exist_ok=True)
    for command in (seats.server, command_line("mcp", str(seats.config))):
        seats.let("stays")  # or the server would leave with its input, before a slow tool has answered
        with answers.open("wb") as out, subprocess.Popen(command, stdout=out, **options) as process:
            try:
                process.stdin.write(b"\n".join(said[:-1]) + b"\n")
                process.stdin.close()
                until(lambda: answers.read_bytes().count(b"\n") >= 6, "all answers", 60)
            finally:
                (seats.data / "stays").unlink()
            assert process.wait(60) == 0
            errors = list(process.stderr)
        heard.append((sorted(answers.read_bytes().splitlines()), errors))
    assert heard[0] == heard[1]
    assert len(heard[0][0]) == 6


def test_an_answer_in_time_is_the_servers_own(client: Client) -> None:
    number = client.begin("book", seat="in time")
    assert client.result(number)["structuredContent"]["reference"].startswith("BK")
    line = next(line for line in client.lines if json.loads(line).get("id") == number)
    assert line.startswith(b'{"jsonrpc": "2.0", ')  # with the blanks that this server writes


def test_a_batch_does_not_go_round_the_fence(seats: Fence, client: Client) -> None:
    call = {"name": "mail", "arguments": {"to": "a batch", "say_when": "the end"}}
    for number in count():  # a slow machine may not begin the call
        client.say([{"id": f"b{number}", "method": "tools/call", "params": call}, {"id": "ping", "method": "ping"}])
        if "was not started" not in (said := words(client.result(f"b{number}"))):
            break
    assert "It is not known whether mail was done" in said
    assert client.answer("ping")["result"] == {}
    until(lambda: "mail a batch" in seats.done(), "the mail to be sent")


# ---- too late -----------------------------------------------------------------------------------------------------


def test_a_late_call_is_undone_with_the_values_of_its_late_answer(seats: Fence, client: Client) -> None:
    said = too_late(client, "book-soon", seat="late", say_when="late is said")
    assert (
        "Any partial or late effect is being undone automatically, so do not undo it yourself. You may retry it" in said
    )
    until(lambda: "late" in seats.held(), "the seat to be taken")
    seats.let("late is said")
    until(lambda: "late" not in seats.held(), "the seat to be free")


def test_an_undo_by_arguments_waits_for_the_late_effect(seats: Fence, client: Client) -> None:
    """Before it, the undo would find nothing, or what somebody else had there."""
    too_late(client, "book-seat", seat="slow", take_when="slow is taken")
    assert "free slow" not in seats.done()
    seats.let("slow is taken")
    until(lambda: "free slow" in seats.done(), "the undo")
    assert [one for one in seats.done() if "slow" in one] == ["begin slow", "book slow", "free slow"]
    assert "slow" not in seats.held()


def test_an_undo_gets_the_part_of_meta_that_it_names_and_the_log_gets_no_more(tmp_path: Path) -> None:
    tools = '[tools.book]\nundo = "free_seat"\nundo_arguments = { seat = "$.meta.seat" }\n'
    with Fence(tmp_path / "own", tools, linger_s=600, **log_in_file(tmp_path)) as fence, fence.client() as client:
        meta = {"seat": "12", "token": "a secret"}
        call = client.ask("tools/call", name="book", arguments={"seat": "12", "say_when": "said"}, _meta=meta)
        until(lambda: fence.held() == ["12"], "the seat to be taken")
        client.cancel(call)
        fence.let("said")
        until(lambda: fence.held() == [], "the seat to be free")
        stored = b"".join((tmp_path / name).read_bytes() for name in ("agent.epochfence", "agent.epochfence-wal"))
        assert b"say_when" in stored
        assert b"a secret" not in stored


def test_a_call_like_one_that_is_being_undone_waits_for_that(seats: Fence, client: Client) -> None:
    too_late(client, "book-seat", seat="again", take_when="again is taken")
    refused = words(client.call("book-seat", seat="again"))
    assert "an earlier call on the same object is not over yet: the call " in refused
    assert refused.endswith("Nothing was done. You may call it again, which waits once more.")
    seats.let("again is taken")
    until(lambda: "free again" in seats.done(), "the undo")
    until(lambda: "isError" not in client.call("book-place", seat="again"), "its turn")
    assert "again" in seats.held()
    assert seats.done().count("free again") == 1


def test_a_late_overwrite_is_written_back(seats: Fence, client: Client) -> None:
    (seats.data / "notes").write_text("years of notes", "utf-8")
    said = too_late(client, "write", name="notes", text="gone", say_when="it is written")
    assert "is being undone" in said
    until(lambda: (seats.data / "notes").read_text("utf-8") == "gone", "the notes to be overwritten")
    seats.let("it is written")
    until(lambda: (seats.data / "notes").read_text("utf-8") == "years of notes", "the notes to be back")


def test_an_undo_that_fails_is_tried_again(seats: Fence, client: Client) -> None:
    seats.let("no-undo")
    too_late(client, "book-soon", seat="stuck", say_when="stuck is said")
    seats.let("stuck is said")
    until(lambda: seats.done().count("cancel fails") >= 3, "three tries")
    (seats.data / "no-undo").unlink()
    until(lambda: "stuck" not in seats.held(), "the seat to be free")


def test_progress_of_an_answered_call_is_not_passed_on(seats: Fence, client: Client) -> None:
    numbers = count()

    def list_progress(token: str) -> list[int]:
        notes = [one["params"] for one in client.messages() if one.get("method") == "notifications/progress"]
        return [note["progress"] for note in notes if note["progressToken"] == token]

    def reports_before_its_deadline() -> bool:
        """The server reports 1 before it takes the seat, and 2 before it answers."""
        seat = f"progress {next(numbers)}"
        too_late(client, "book-soon", progress=seat, seat=seat, say_when=f"{seat} is said")
        in_time = list_progress(seat)
        until(lambda: seat in seats.held(), "the seat to be taken")
        seats.let(f"{seat} is said")
        until(lambda: seat not in seats.held(), "the seat to be free")
        assert list_progress(seat) == in_time
        return in_time == [1]

    until(reports_before_its_deadline, "progress in time is passed on")


# ---- errors -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "said"),
    [({"seat": "none", "fail": "sold out"}, "sold out"), ({"sea": "none"}, "Input validation error")],
)
def test_an_error_that_certainly_did_nothing_is_the_servers_own(
    client: Client, arguments: dict[str, str], said: str
) -> None:
    assert words(client.call("book-known", **arguments)).startswith(said)


def test_nobody_knows_what_a_failed_call_has_done(client: Client) -> None:
    said = words(client.call("book-known", seat="error", fail="503"))
    assert said.startswith("It is not known whether book-known was done: it failed (503).")


def test_an_error_in_time_is_the_servers_answer_and_nothing_is_undone(seats: Fence, client: Client) -> None:
    refused = client.call("book-place", seat="taken", fail="it is taken already")
    assert (refused["isError"], words(refused)) == (True, "it is taken already")
    assert "reference" in words(client.call("book-place", seat="taken"))  # it would wait for an undo
    assert "free taken" not in seats.done()


def test_a_task_of_a_fenced_tool_is_refused(seats: Fence, client: Client) -> None:
    number = client.ask("tools/call", name="mail", arguments={"to": "a task"}, task={"ttl": 1})
    assert "cannot run as a task" in words(client.result(number))
    assert "mail a task" not in seats.done()


def test_an_answer_counts_whose_id_became_a_text(tmp_path: Path) -> None:
    """The SDKs' clients take it. It would be undone behind their backs."""
    with Fence(tmp_path / "own", TOOLS, **log_in_file(tmp_path)) as own, own.client() as client:
        own.let("odd")
        for seat in ("odd 1", "odd 2"):
            number = client.begin("book", seat=seat)
            until(lambda number=number: client.answers(str(number)) != [], "the answer")  # type: ignore[misc]
            assert "reference" in words(client.answers(str(number))[0]["result"])
        assert own.held() == ["odd 1", "odd 2"]
        assert "open calls: 0" in own.verb("status").stdout


def test_on_a_full_disk_a_call_whose_arguments_cannot_be_stored_is_refused(own: Fence) -> None:
    with own.client() as client:
        assert "reference" in words(client.call("book", seat="1"))
        daemon = own.daemon()
        assert daemon is not None
        soft, hard = resource.prlimit(daemon, resource.RLIMIT_FSIZE)
        resource.prlimit(daemon, resource.RLIMIT_FSIZE, (0, hard))
        assert words(client.call("book", seat="2" * 1_000_000)).endswith("Nothing was done.")
        assert words(client.call("free_seat", seat="none")) == "free"
        resource.prlimit(daemon, resource.RLIMIT_FSIZE, (soft, hard))
        until(lambda: "reference" in words(client.call("book", seat="3")), "the fence to be held again", 60)
        assert own.held() == ["1", "3"]


# ---- a person -----------------------------------------------------------------------------------------------------


def test_the_deadline_stands_still_while_a_person_thinks(seats: Fence, client: Client) -> None:
    def is_asked() -> bool:
        return any(one.get("id") == "ask-asked" for one in client.messages())

    while True:  # a slow machine may not begin the call
        number = client.begin("ask", seat="asked")
        until(lambda number=number: bool(client.answers(number)) or is_asked(), "the question")
        if is_asked():
            break
        assert "was not started" in words(client.result(number))
    # Longer than the tool's deadline: another call is given up meanwhile.
    with seats.client() as other:
        too_late(other, "mail-slowly", to="somebody", say_when="somebody has mail")
        seats.let("somebody has mail")
    assert client.answers(number) == []
    client.say({"jsonrpc": "2.0", "id": "ask-asked", "result": {"action": "accept"}})
    assert "reference" in words(client.result(number))
    assert "asked" in seats.held()


def test_a_cancelled_call_is_undone_and_not_answered(seats: Fence, client: Client) -> None:
    number = client.begin("book", seat="unwanted", say_when="unwanted is said")
    until(lambda: "unwanted" in seats.held(), "the seat to be taken")
    client.cancel(number)
    seats.let("unwanted is said")
    until(lambda: "unwanted" not in seats.held(), "the seat to be free")
    assert client.answers(number) == []
    assert "notifications/cancelled" not in seats.done()


# ---- keys and large things ----------------------------------------------------------------------------------------


def test_a_second_call_with_the_same_key_gets_the_standing_result(seats: Fence, client: Client) -> None:
    first = client.call("book-order", seat="key 1", order="o1")
    repeat = client.call("book-order", seat="key 1", order="o1")
    assert "nothing new was done" in repeat["content"].pop()["text"]
    assert repeat == first
    assert "differ: seat." in words(client.call("book-order", seat="key 2", order="o1"))
    assert "key 2" not in seats.held()
    assert "it needs $.arguments.order" in words(client.call("book-order", seat="key 3"))


def test_a_key_whose_call_was_undone_may_be_used_again(seats: Fence, client: Client) -> None:
    arguments = {"seat": "key 4", "order": "o2"}
    number = client.begin("book-order", **arguments, say_when="o2 is said")
    until(lambda: "key 4" in seats.held(), "the seat to be taken")
    client.cancel(number)
    seats.let("o2 is said")
    until(lambda: "key 4" not in seats.held(), "the seat to be free")
    until(lambda: "structuredContent" in client.call("book-order", **arguments), "the key to be free")
    assert "key 4" in seats.held()


def test_a_result_that_is_too_large_for_the_log_reaches_the_client_whole(seats: Fence, client: Client) -> None:
    for _ in range(2):
        assert client.call("big", size=1_000_000, order="large")["structuredContent"]["data"] == "x" * 1_000_000
    assert seats.done().count("big 1000000") == 1


def test_two_calls_at_once_with_one_key_are_one(seats: Fence, client: Client) -> None:
    numbers = [client.begin("book-order", seat="twin", order="o3", say_when="o3 is said") for _ in range(2)]
    until(lambda: "book twin" in seats.done(), "one of them")
    seats.let("o3 is said")
    first, second = (client.result(number)["structuredContent"]["reference"] for number in numbers)
    assert first == second
    assert len([seat for seat in seats.held() if seat.startswith("twin")]) == 1


@pytest.mark.parametrize("seat", ["\ud800", "\x00", "é" * 100_000], ids=["half a character", "nul", "long"])
def test_arguments_of_any_kind_are_fenced(seats: Fence, client: Client, seat: str) -> None:
    said = too_late(client, "mail", to=seat, say_when="the end")
    assert said.startswith("It is not known whether mail was done")


# ---- processes that die ---------------------------------------------------------------------------------------------


def test_the_open_call_of_a_killed_client_is_undone(own: Fence) -> None:
    client = own.client().__enter__()
    client.begin("book", seat="1", say_when="said")
    until(lambda: own.held() == ["1"], "the seat to be taken")
    client.die()
    own.let("said")
    until(lambda: own.held() == [], "the seat to be free")


def test_the_next_start_pays_what_a_killed_daemon_owes(own: Fence) -> None:
    client = own.client().__enter__()
    client.begin("book-place", seat="2", say_when="said")
    until(lambda: own.held() == ["2"], "the seat to be taken")
    own.kill_daemon()
    assert client.leave() == 1
    assert b"daemon exited unexpectedly" in client.errors
    assert own.held() == ["2"]
    with own.client():
        until(lambda: own.held() == [], "the seat to be free")


def test_a_client_sees_that_its_server_has_died_and_the_effect_is_undone(own: Fence) -> None:
    client = own.client().__enter__()
    number = client.begin("book-place", seat="3", say_when="never")
    until(lambda: own.held() == ["3"], "the seat to be taken")
    os.kill(own.server_pid(), signal.SIGKILL)
    assert "its server has ended" in words(client.result(number))
    until(lambda: own.held() == [], "the seat to be free")
    client.leave()


def test_a_server_does_not_outlive_a_killed_daemon_for_long(own: Fence) -> None:
    own.data.mkdir()
    own.let("stays")  # it does not leave when its input ends
    client = own.client().__enter__()
    server = own.server_pid()
    own.kill_daemon()
    client.leave()
    os.kill(server, 0)
    with own.client():
        until(lambda: not Path(f"/proc/{server}/fd").exists(), "the server to be gone")
        (own.data / "stays").unlink()


def test_a_folder_that_cannot_be_written_is_named(own: Fence) -> None:
    done = subprocess.run(
        command_line("mcp", str(own.config)),
        env={**environment(), **own.variables, "XDG_STATE_HOME": "/dev/null"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert b"cannot write /dev/null/epochfence" in done.stderr


def list_states(fence: Fence) -> list[str]:
    return [call["state"] for call in json.loads(fence.verb("status", "--json").stdout)["calls"]]


@pytest.mark.rotating(one_in=2, each="how")
@pytest.mark.parametrize("how", ["timeout", "abort", "kill"])
def test_a_call_that_the_typescript_client_gives_up_is_undone(seats: Fence, how: str, tmp_path: Path) -> None:
    seat, give_up = f"typescript {how}", tmp_path / "give up"
    script = node_packages.script("give_up.mjs", how, seat, str(give_up), *command_line("mcp", str(seats.config)))
    variables = {**environment(), **seats.variables}
    with subprocess.Popen(script, env=variables) as typescript:
        try:
            until(lambda: (seats.data / "seats").exists() and seat in seats.held(), "the seat to be taken")
        finally:
            give_up.touch()
    assert typescript.returncode == 0
    until(lambda: STATE_RUNNING not in list_states(seats), "the call to be given up")  # an earlier answer would count
    assert seat in seats.held()
    seats.let(f"{seat} is said")
    until(lambda: seat not in seats.held(), "the seat to be free")
    assert f"{seat}, in time" in seats.held()


def test_without_a_log_only_fenced_tools_are_refused(tmp_path: Path) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # it does not listen
        away = f"127.0.0.1:{nobody.getsockname()[1]}"
        with Fence(tmp_path, TOOLS, EPOCHFENCE_BOOTSTRAP_SERVERS=away) as fence, fence.client() as client:
            assert words(client.call("free_seat", seat="1")) == "free"
            patient = client.begin("book", seat="2")
            said = words(client.call("book-soon", seat="1"))
            assert client.answers(patient) == [], "each call waits only for its own timeout"
            client.cancel(patient)
            assert said.startswith("book-soon was not started: the fence cannot be reached: ")
            assert said.endswith("Nothing was done. You may call it again, which waits once more.")
            assert fence.held() == []
            status = fence.verb("status")
            assert status.returncode == 3
            assert "its daemon runs, open calls: 0" in status.stdout
