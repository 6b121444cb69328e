"""What librdkafka returns for a leader that does not answer confirms no end."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_INVALID

from epochfence.engine.kafka.leader_ends import WATERMARK_TTL_S, LeaderEndPoller
from epochfence.engine.timeout_gate import RESULTS_INDEX, InputEnd
from epochfence.errors import ClusterError
from epochfence.wire.schemas import INPUT_TOPICS


def test_an_answer_without_an_error_and_without_an_offset_is_a_failure():
    def list_offsets(asked, **_):
        futures = {place: Future() for place in asked}
        for future in futures.values():
            future.set_result(SimpleNamespace(offset=OFFSET_INVALID))
        return futures

    leaders = LeaderEndPoller({}, INPUT_TOPICS)
    leaders._admin = SimpleNamespace(list_offsets=list_offsets)
    leaders.set_partitions([0], now_s=0)
    with pytest.raises(ClusterError, match=r"no leader has reported the end of compensations\[0\]"):
        leaders._fetch_watermarks(separately=False)
    assert leaders.confirm(0, {RESULTS_INDEX: InputEnd(1, 1)}) == {RESULTS_INDEX: InputEnd(1, 1, WATERMARK_TTL_S)}
