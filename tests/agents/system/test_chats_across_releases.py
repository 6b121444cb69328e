"""Chats that this tree shares with earlier releases."""

import subprocess
import sys

import pytest

from epochfence.agents import Fence, SupersededError, fenced, this_call
from epochfence.agents.loop import ToolLoop
from tests.releases.earlier_version import environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment

PROGRAM = """
import sys, uuid
from pathlib import Path
from epochfence.agents import Fence, fenced, this_call
from epochfence.agents.loop import ToolLoop

@fenced(undo=lambda undo: Path(undo.uuid + ".row").unlink(missing_ok=True), timeout=60)
def book(item: str) -> str:
    Path(this_call().uuid + ".row").write_text(item)
    return item

def exchange(number):
    photo = {"type": "image_url", "image_url": {"url": f"https://example.com/{number}"}}
    return [{"role": "user", "content": [photo]}, {"role": "assistant", "content": f"Reply {number}"}]

def turn(chat, number, ends=True, **ids):
    sent = [message for earlier in range(number + 1) for message in exchange(earlier)][:-1]
    messages = list(sent)
    loop = ToolLoop(fence, chat, messages, [book], **ids)
    loop.restore_blocking()
    if messages[-1]["role"] != "tool":
        name = uuid.uuid4().hex
        messages.append({"role": "assistant", "tool_calls": [{"id": name, "function": {"name": "book"}}]})
        text = loop.call_blocking("book", {"item": f"{chat} {number}"}, response_id=name, tool_call_id=name)
        messages.append({"role": "tool", "tool_call_id": name, "content": text})
        loop.restore_blocking()
    if ends:
        messages.append(exchange(number)[1])
        loop.end_turn_blocking()

with Fence.start([book], connection="file:log.epochfence") as fence:
    exec(sys.argv[1])
"""


@pytest.mark.usefixtures("held_rules")
def test_a_chat_whose_last_turn_was_cut_off_goes_on(tmp_path):
    def run(variables, statement):
        command = [sys.executable, "-c", PROGRAM, statement]
        subprocess.run(command, cwd=tmp_path, env=variables, timeout=140, check=True)
        return sorted(row.read_text() for row in tmp_path.glob("*.row"))

    old = environment_of(unpack_commit("5ed45c3", tmp_path / "old"))
    texts, ids = ["texts 0", "texts 1"], ["ids 0", "ids 1", "ids 2"]
    try:
        run(old, "for chat in ('texts', 'ids'): turn(chat, 0); turn(chat, 1, ends=False)")
        assert run(environment(), "for n in (1, 2): turn('ids', n, turn=n, after=n - 1)") == ids + texts
        assert run(environment(), "fence.rollback_blocking('ids', after_turn=0)") == ids[:1] + texts
        assert run(old, "fence.rollback_blocking('ids')") == texts
    finally:
        end_processors(tmp_path / "log.epochfence")


@pytest.mark.usefixtures("held_rules")
def test_exclusive_runs_beside_a_replica_of_0_6_0(tmp_path):
    old = environment_of(unpack_commit("d7918b0", tmp_path / "old"))
    log = tmp_path / "log.epochfence"

    @fenced(undo=lambda undo: (tmp_path / f"{undo.uuid}.row").unlink(missing_ok=True), timeout=60)
    def book(item: str) -> str:
        (tmp_path / f"{this_call().uuid}.row").write_text(item)
        return item

    def run_old(statement):
        subprocess.run([sys.executable, "-c", PROGRAM, statement], cwd=tmp_path, env=old, timeout=140, check=True)
        return sorted(row.read_text() for row in tmp_path.glob("*.row"))

    def call(loop, item):
        return loop.call_blocking("book", {"item": item}, response_id=item, tool_call_id=item)

    try:
        assert run_old("turn('chat', 0, ends=False, turn=0)") == ["chat 0"]
        with Fence.start([book], connection=f"file:{log}") as fence:
            messages = [{"role": "user", "content": "Please"}]
            stale = ToolLoop(fence, "chat", messages, [book], turn=0, exclusive=True)
            stale.restore_blocking()
            assert messages[-1]["content"] == "chat 0"
            stale.end_turn_blocking()
            fence.rollback_blocking("chat", after_turn=0)
            current = ToolLoop(fence, "chat", [], [book], turn=1, after=0, exclusive=True)
            call(current, "new")
            with pytest.raises(SupersededError):
                call(stale, "refused")

            assert run_old("turn('chat', 1, turn=1, after=0)") == ["chat 0", "new"]
            assert run_old("assert not fence.rollback_blocking('chat', after_turn=0).not_undone") == ["chat 0"]
            assert call(current, "not superseded") == "not superseded"
    finally:
        end_processors(log)
