"""A processor that stood still: what came meanwhile is decided in merge order, as if it had been there all the time."""

import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.independent.codec import Codec
from tests.support.logs import builders
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import NOTHING, Sandbox

pytestmark = pytest.mark.integration

ROUNDS = 6
"""Which input librdkafka fetches first after a standstill changes from fetch to fetch, so one round shows little."""
CALLS = 50
MORE = 4_500
"""More than a worker takes from librdkafka at one go: it has seen no result yet when it decides the first timeouts."""
APART_S = 1.1
"""So much later than the results the timeouts are appended, by the broker's clock."""


def test_results_that_came_in_time_while_it_stood_still_are_committed(
    cluster: Cluster, prefix: str, tmp_path: Path
) -> None:
    # A session that is longer than any standstill here: it is still in its group when it wakes up.
    with Sandbox(cluster, prefix, tmp_path, partitions=1, session_timeout_ms=60_000) as sandbox:
        processor = sandbox.apply().processor()
        processor.start()
        processor.wait_ready()
        ended = sandbox.send(builders.call(call_id="ended", occurred_at_ms=2**50))
        sandbox.wait_decided(1, processor)
        sandbox.send(builders.result(1, call_id="ended", incarnation=ended))
        too_late = builders.timeout(1, call_id="ended")
        decided = 2
        for round_number in range(ROUNDS):
            names = [f"{round_number}-{number}" for number in range(CALLS)]
            offsets = sandbox.send_all(builders.call(call_id=name, occurred_at_ms=2**50) for name in names)
            sandbox.wait_decided(decided + CALLS, processor)

            processor.suspend()
            # This one answers the fetch that waits at the broker, and nobody is there to send the next.
            sandbox.send(too_late)
            calls = list(zip(names, offsets, strict=True))
            sandbox.send_all(builders.result(1, call_id=name, incarnation=offset) for name, offset in calls)
            time.sleep(APART_S)
            sandbox.send_all(builders.timeout(1, call_id=name) for name in names)
            sandbox.send_nothing(MORE, to="timeouts")
            processor.resume()
            decided += 3 * CALLS + 1 + MORE
            sandbox.wait_decided(decided, processor)
        assert processor.stop() == 0, processor.excerpt()
        codec = Codec()
        read = (record for record in sandbox.read("decisions")[0] if record.key != NOTHING)
        verdicts = Counter(codec.decode("decision", record.value)["verdict"] for record in read)
        calls = ROUNDS * CALLS + 1
        assert verdicts == {"OPEN": calls, "COMMIT": calls, "REJECT": ROUNDS * (CALLS + 1)}
