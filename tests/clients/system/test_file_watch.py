"""A program watches a call in a file, and takes its decisions too slowly."""

import pytest

from epochfence.clients import connect
from epochfence.errors import ClusterError
from tests.support.logs.builders import call
from tests.support.logs.file_log import end_processors, run


def test_a_full_watch_ends_with_an_error_and_skips_no_decision(tmp_path, monkeypatch):
    monkeypatch.setattr("epochfence.clients.reading.call_watches._MAX_BUFFERED", 2)
    path = tmp_path / "agent.epochfence"

    async def scene():
        async with connect(f"file:{path}") as log:
            with log.watch("a") as slow, log.watch("a") as quick:

                async def decide():
                    await log.append(call(call_id="a"))
                    return await quick.next()

                first, second, _dropped = [await decide() for _ in range(3)]
                assert await slow.next() == first
                await decide()  # the watch has room again
                assert await slow.next() == second
                with pytest.raises(ClusterError, match="more than 2 decisions"):
                    await slow.next()

    try:
        run(scene)
    finally:
        end_processors(path)
