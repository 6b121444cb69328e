"""The end that a Timeout relies on comes from the partition's leader, and expires while that one is silent."""

import time

from epochfence.engine.kafka.leader_ends import WATERMARK_TTL_S, LeaderEndPoller
from epochfence.engine.timeout_gate import RESULTS_INDEX, InputEnd
from epochfence.log.kafka.options import admin_config
from epochfence.settings import load_settings
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until


def test_a_leader_corrects_a_stale_end_and_a_partition_without_one_holds_no_other(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().send_nothing(3)
        config = admin_config(load_settings(), sandbox.bootstrap)
        leaders = LeaderEndPoller(config, tuple(prefix + name for name in INPUT_TOPICS))

        def end_of(partition):
            return leaders.confirm(partition, {RESULTS_INDEX: InputEnd(1, 1)})[RESULTS_INDEX]

        assigned_s = time.monotonic()
        leaders.set_partitions([0, 1], assigned_s)  # partition 1 does not exist
        leaders.start()
        try:
            until(lambda: end_of(0).high_watermark == 3, "the leader has answered")
            sandbox.send_nothing(1)
            until(lambda: end_of(0).high_watermark == 4, "the leader has answered again")
            assert end_of(0).valid_until_s < time.monotonic(), "after a failure, no answer is valid in advance"
        finally:
            leaders.stop()
            leaders.join()
        assert end_of(1) == InputEnd(1, 1, assigned_s + WATERMARK_TTL_S)
