"""What a verb prints, to a full disk, to a pipe that does not block, to a reader who has left, to an old terminal."""

import contextlib
import json
import os
import pty
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.simulation.traces import get_trace
from tests.support.processes.verbs import command_line, environment, start_verb

CALL = get_trace("happy_success").lines[0] + b"\n"
MANY = 3_000
UNBUFFERED = pytest.mark.parametrize("unbuffered", ["", "1"])


def run(
    verb: list[str], *, to: int, events: bytes = b"", unbuffered: str = "", **variables: str
) -> "subprocess.CompletedProcess[bytes]":
    return subprocess.run(
        command_line(*verb),
        input=events,
        stdout=to,
        stderr=subprocess.PIPE,
        timeout=60,
        env={**environment(), "PYTHONUNBUFFERED": unbuffered, **variables},
        check=False,
    )


@contextlib.contextmanager
def opened(path: str) -> Iterator[int]:
    descriptor = os.open(path, os.O_WRONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@UNBUFFERED
@pytest.mark.parametrize("verb", [["fold"], ["simulate"], ["--help"], ["explore", "--epochs", "2", "--json"]])
def test_a_full_disk_is_one_line_and_no_success(verb: list[str], unbuffered: str) -> None:
    with opened("/dev/full") as full:
        ended = run(verb, to=full, events=CALL, unbuffered=unbuffered)
    assert ended.returncode == 2
    assert ended.stderr == b"epochfence: cannot write the output: No space left on device\n"


@UNBUFFERED
def test_a_reader_who_has_left_is_told_nothing(unbuffered: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    ended = run(["fold"], to=writer, events=CALL, unbuffered=unbuffered)
    os.close(writer)
    assert (ended.returncode, ended.stderr) == (141, b"")


@UNBUFFERED
def test_a_pipe_that_does_not_block_gets_every_decision(tmp_path: Path, unbuffered: str) -> None:
    """More than a pipe holds, and its reader begins when it is full."""
    (tmp_path / "events").write_bytes(CALL * MANY)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:  # until it is full
            os.write(writer, b"\n")
    with (tmp_path / "events").open("rb") as events:
        process = subprocess.Popen(
            command_line("fold"), stdin=events, stdout=writer, env={**environment(), "PYTHONUNBUFFERED": unbuffered}
        )
    os.close(writer)
    with os.fdopen(reader, "rb") as output:
        decided = [json.loads(line)["seq"] for line in output if line.strip()]
    assert process.wait(30) == 0
    assert decided == list(range(1, MANY + 1))


def test_a_typed_line_is_answered_at_once() -> None:
    process = start_verb("fold")
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        for number in range(3):
            process.stdin.write(CALL)
            process.stdin.flush()
            assert json.loads(process.stdout.readline())["seq"] == number + 1
        process.stdin.close()
        assert process.wait(30) == 0
    finally:
        process.kill()


@pytest.mark.parametrize("descriptor", [0, 1])
def test_a_closed_stream_is_named_and_no_other_file_gets_its_descriptor(descriptor: int) -> None:
    ended = subprocess.run(
        ["sh", "-c", f'exec "$@" {descriptor}{"<" if descriptor == 0 else ">"}&-', "sh", *command_line("fold")],
        input=CALL,
        capture_output=True,
        timeout=60,
        env=environment(),
        check=False,
    )
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert ended.stderr.endswith(b"put: Bad file descriptor\n")


FOREIGN = {"call_id": "a\u20ac\U0001f512\x1b[31m\x9b2J\u202e", "tool": "é"}


def test_a_terminal_gets_nothing_to_obey_and_a_program_gets_it_all() -> None:
    line = json.dumps({**json.loads(CALL), **FOREIGN}).encode() + b"\n"
    for encoding in ("utf-8", "latin-1", "ascii"):
        piped = run(["fold"], to=subprocess.PIPE, events=line, PYTHONIOENCODING=encoding)
        ours, theirs = pty.openpty()
        shown = run(["fold"], to=theirs, events=line, PYTHONIOENCODING=encoding)
        os.close(theirs)
        with os.fdopen(ours, "rb") as terminal:
            on_screen = terminal.readline().decode(encoding)
        assert (piped.returncode, shown.returncode, shown.stderr) == (0, 0, b"")
        for decision in (json.loads(piped.stdout), json.loads(on_screen)):
            assert (decision["call_id"], decision["dispatch"]["tool"]) == (FOREIGN["call_id"], FOREIGN["tool"])
        assert on_screen.rstrip("\r\n").isprintable()


def test_an_old_terminal_gets_what_it_can_show(tmp_path: Path) -> None:
    trace = tmp_path / "mine.jsonl"
    trace.write_bytes(json.dumps({**json.loads(CALL), "call_id": "é\U0001f512"}).encode())
    ended = run(["simulate", "--trace-file", str(trace)], to=subprocess.PIPE, PYTHONIOENCODING="latin-1")
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert "fenced=OPEN é\\U0001f512@0".encode("latin-1") in ended.stdout


FOLD, SIMULATE = ("fold",), ("simulate", "--trace-file", "/dev/stdin")


@pytest.mark.parametrize(
    ("verb", "endless"),
    [
        *(
            (verb, endless)
            for verb in (FOLD, SIMULATE)
            for endless in ("tr '\\0' a </dev/zero", "cat /dev/zero", "yes ''")
        ),
        (SIMULATE, """yes '{"type": "timeout", "call_id": "7", "epoch": 1}'"""),
    ],
)
def test_an_input_without_an_end_is_refused_at_once(verb: tuple[str, ...], endless: str) -> None:
    source = subprocess.Popen(["sh", "-c", f"exec {endless}"], stdout=subprocess.PIPE)
    try:
        ended = subprocess.run(
            command_line(*verb), stdin=source.stdout, capture_output=True, timeout=30, env=environment(), check=False
        )
    finally:
        source.kill()
        source.wait()
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert len(ended.stderr.splitlines()) == 1


def test_a_value_that_is_rejected_is_named_with_what_is_allowed() -> None:
    line = json.dumps({**json.loads(CALL), "timeout_ms": 0}).encode() + b"\n"
    ended = run(["fold"], to=subprocess.PIPE, events=line + CALL)
    assert [json.loads(decided)["reason"] for decided in ended.stdout.splitlines()] == ["MALFORMED", "NONE"]
    assert ended.stderr == (
        b"line 1 (offset 0) is rejected as MALFORMED: timeout_ms is 0: it must be a whole number from 1 to 2592000000\n"
    )
    assert ended.returncode == 0
