"""Replicas of this version share a cluster with the real programs of 0.2.0 and 0.3.0."""

from tests.support.releases.earlier_version import VERSION_0_2_0, VERSION_0_3_0, unpack_commit
from tests.support.releases.replicas import Fleet, check_late_effect_is_removed, check_they_work_together
from tests.support.servers.corner import Corner


def test_older_replicas_leave_no_effect_behind(cluster, prefix, tmp_path):
    where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers, "EPOCHFENCE_TOPIC_PREFIX": prefix}
    with Corner(cluster, prefix, tmp_path, partitions=2).apply() as corner, Fleet(tmp_path, **where) as fleet:
        processor = corner.processor()
        processor.start()
        processor.wait_ready()
        new, old = fleet.start(), fleet.start(unpack_commit(VERSION_0_3_0, tmp_path / "0.3.0"))
        check_they_work_together(fleet, new, old)
        old.kill()
        oldest = fleet.start(unpack_commit(VERSION_0_2_0, tmp_path / "0.2.0"))
        check_late_effect_is_removed(fleet, new)
        assert new.ask("in_step('chat', book, 'room')") == "booked"
        assert oldest.ask("in_step('chat', book, 'room')").startswith("CallConflictError")
        assert fleet.items() == ["room"]
