"""A copy of a log in memory at any moment, and the log that `import` makes of it."""

from epochfence.audit.export import export
from epochfence.engine.snapshots import SnapshotWriter
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.task import PartitionTask
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.topics import CALL_TOPICS
from epochfence.operations.importing.source import ImportSource
from epochfence.testing import MemoryCluster
from epochfence.wire.codec import OutputDecoder, build_event_decoders


def take_point(cluster, directory):
    log = cluster.partition(0)
    log.topics[cluster.prefix + "schemas"] = []
    log.end_offsets[cluster.prefix + "schemas"] = 0
    export(cluster, directory)


def restore(directory, old):
    """Return a new cluster with the records of the real import, and the ids that this has escalated."""
    source = ImportSource(directory, old.prefix, lambda words: None, old.parameters)
    new = MemoryCluster(len(old.partitions), prefix=old.prefix, parameters=old.parameters)
    for partition in new._partitions:
        for topic in CALL_TOPICS:
            for number, record in enumerate(source.read_records(topic, partition.index, new.facts)):
                offset = number if topic == "epoch-table" else record.offset
                partition.log.append(new.prefix + topic, offset, *record[1:])
        _start_processor(new, partition)
    return new, [call.call_id for call in source.escalated_calls]


def _start_processor(cluster, partition):
    facts, number, parameters = cluster.facts, partition.index, cluster.parameters
    decoders, decoder = build_event_decoders(cluster.lookup), OutputDecoder(cluster.lookup)
    recovered = Recovery(number, partition.log, facts, parameters, decoders, decoder, (0, 0, 0, 0)).run()
    assert recovered.rewrite is None, "the import has left the table behind"
    snapshots = SnapshotWriter(partition._restore_snapshot_entries, 50)
    partition._task = PartitionTask(number, facts, parameters, decoders, recovered.state, snapshots=snapshots)
    for record in partition.log.topics[facts.decisions_topic]:
        decision = decoder.decode_decision(record.value)
        partition.decisions.append(CommittedDecision(decision, number, record.offset, record.timestamp_ms))
        if decision.status is not None and (call := recovered.state.partition.get_record(decision.call_id)):
            partition._records[call.call_id] = call
    partition._watchdog.observe(partition._records.values(), 0.0)
