"""`resolve_blocking` on a file: a later process ends the doubt that an earlier one has left."""

import pytest

from epochfence import Fence, NotDone, fenced_irreversible, this_call
from epochfence.agents import TooEarlyError
from tests.support.logs.file_log import end_processors


def test_a_later_process_reports_by_uuid(tmp_path):
    sent, options = [], {"connection": f"file:{tmp_path / 'log'}", "tenant": None}

    @fenced_irreversible(key="order", timeout=600)
    def send(order: int) -> str:
        sent.append(this_call().uuid)
        raise ConnectionResetError

    try:
        with Fence.start([send], **options), pytest.raises(NotDone):
            send(7)
        with Fence.start([send], **options) as fence:
            assert [call.uuid for call in fence.in_doubt_blocking()] == sent
            with pytest.raises(TooEarlyError):
                fence.resolve_blocking(sent[0], happened=False, by="the customer")
            fence.resolve_blocking(sent[0], happened=True, result="delivered", by="receipt")
            assert (send(7), len(sent), fence.in_doubt_blocking()) == ("delivered", 1, [])
    finally:
        end_processors(tmp_path / "log")
