"""The chaos scenario of a stalled backend, with 20 conversations and four threads for each tool."""

import pytest

from epochfence.calls.undoing import compensation
from tests.chaos.conversations.stall import play

pytestmark = pytest.mark.rotating(files="programs on a file")


def test_other_tools_and_their_rollbacks_go_on(tmp_path, monkeypatch):
    monkeypatch.setattr("epochfence.system.threads.MAX_THREADS_PER_TOOL", 4)
    monkeypatch.setattr(compensation, "_MAX_CONCURRENT_UNDOS_PER_TOOL", 2)
    told = play(tmp_path, 20, timeout_s=10)
    assert told["pay", "done"] + told["pay_async", "done"] == 20
    assert told["ship", "overloaded"]
