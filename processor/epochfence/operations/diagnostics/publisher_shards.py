"""Find a shard of `epochfence publish` that nobody runs. The others look healthy, but its calls get no outcomes."""

from collections.abc import Iterator

from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError
from epochfence.log.topics import OUTCOMES, publisher_id, topic_name
from epochfence.operations.consumer_group_lag import has_members
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, Severity
from epochfence.operations.publishing.rivals import fetch_shard_counts, require_access_to_register
from epochfence.operations.publishing.shards import Shard
from epochfence.settings import Settings


def check_shards(admin: AdminClient, settings: Settings, bootstrap: str, partition_count: int) -> Iterator[Diagnosis]:
    topic = topic_name(settings.topic_prefix, OUTCOMES)
    try:
        absent, running = _find_absent_shards(admin, settings, bootstrap, partition_count)
    except AccessError:
        group = publisher_id(settings.topic_prefix, OUTCOMES)
        message = f"the publisher's shards were not checked, for lack of the ACL DESCRIBE on the group {group}*"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, topic, message)
        return
    if absent and len({shard.count for shard in running}) > 1:
        message = (
            f"the shards {', '.join(map(str, running))} run with different numbers, so some outcomes are stale: "
            "stop those with the number that you do not want, because the others wait for them"
        )
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.ABSENT_SHARD, topic, message)
        return
    for shard in absent:
        message = f"nobody runs shard {shard}, so its outcomes are stale: start `epochfence publish --shard {shard}`"
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.ABSENT_SHARD, topic, message)


def _find_absent_shards(
    admin: AdminClient, settings: Settings, bootstrap: str, partition_count: int
) -> tuple[list[Shard], list[Shard]]:
    """Return them, and those that run.

    The number that has written last counts. While it changes, shards of the old number still cover some calls.
    """
    require_access_to_register(admin, settings.topic_prefix)
    renewed_at_ms = fetch_shard_counts(settings, bootstrap, partition_count)
    newest = max(renewed_at_ms, key=renewed_at_ms.__getitem__, default=1)
    if newest == 1:
        return [], []
    known = [Shard(index, count) for count in sorted({1, *renewed_at_ms}) for index in range(count)]
    running = [shard for shard in known if has_members(admin, publisher_id(settings.topic_prefix, shard.name))]
    covered = {partition for shard in running for partition in shard.list_partitions(partition_count)}
    expected = (Shard(index, newest) for index in range(newest))
    return [shard for shard in expected if not covered.issuperset(shard.list_partitions(partition_count))], running
