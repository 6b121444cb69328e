"""A chat that 0.5.0 has stored goes on with and without turn ids, and 0.5.0 still reads it afterwards."""

import subprocess
import sys

from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment
from tests.support.releases.earlier_version import environment_of, unpack_commit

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
    assert messages[: len(sent)] == sent, messages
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


def test_a_chat_whose_last_turn_was_cut_off_goes_on(tmp_path):
    def run(variables, statement):
        command = [sys.executable, "-c", PROGRAM, statement]
        subprocess.run(command, cwd=tmp_path, env=variables, timeout=140, check=True)
        return sorted(row.read_text() for row in tmp_path.glob("*.row"))

    old = environment_of(unpack_commit("5ed45c3", tmp_path / "old"))
    texts, ids = ([f"{chat} {number}" for number in range(3)] for chat in ("texts", "ids"))
    try:
        run(old, "for chat in ('texts', 'ids'): turn(chat, 0); turn(chat, 1, ends=False)")
        assert (
            run(environment(), "for n in (1, 2): turn('texts', n); turn('ids', n, turn=n, after=n - 1)") == ids + texts
        )
        assert run(environment(), "fence.rollback_blocking('ids', after_turn=0)") == ids[:1] + texts
        assert run(old, "fence.rollback_blocking('ids')") == texts
    finally:
        end_processors(tmp_path / "log.epochfence")
