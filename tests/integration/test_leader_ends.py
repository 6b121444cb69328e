"""The end that a Timeout relies on comes from the partition's leader, and is unknown while that one is silent."""

import time

from epochfence.engine.kafka.leader_ends import VALID_S, LeaderEnds
from epochfence.engine.timeout_gate import RESULTS, UNKNOWN_END, InputEnd
from epochfence.log.kafka.options import admin_config
from epochfence.settings import load_settings
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.servers.corner import Corner
from tests.support.waiting import until


def test_a_leader_corrects_a_stale_end_and_a_partition_without_one_holds_no_other(cluster, prefix, tmp_path):
    with Corner(cluster, prefix, tmp_path, partitions=1) as corner:
        corner.apply().send_nothing(3)
        config = admin_config(load_settings(), corner.bootstrap)
        leaders = LeaderEnds(config, tuple(prefix + name for name in INPUT_TOPICS))

        def end_of(partition, now_s):
            return leaders.confirm(partition, {RESULTS: InputEnd(1, 1)}, now_s)[RESULTS].high_watermark

        assigned_s = time.monotonic()
        leaders.follow([0, 1], assigned_s)  # partition 1 does not exist
        assert end_of(0, assigned_s) == end_of(1, assigned_s) == 1
        leaders.start()
        try:
            until(lambda: end_of(0, assigned_s) == 3, "the leader has answered")
        finally:
            leaders.stop()
            leaders.join()
        assert end_of(1, assigned_s + VALID_S + 1) == UNKNOWN_END
        assert end_of(0, time.monotonic() + VALID_S + 1) == UNKNOWN_END
