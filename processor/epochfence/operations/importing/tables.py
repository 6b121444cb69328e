"""Builds `epoch-table` for a backup's point, or an export with a damaged table, by a processor's own replay.

A backup has an old table or none, because a copy in every point would grow with the history. The tables wait on disk,
so that a failure shows before the import has written anything.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.downloads import RECORD_SCHEMA, ScratchDirectory, translate_scratch_errors
from epochfence.audit.export_files import ContainerReader, ContainerWriter, RecordDecoder, encode_raw_record
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.table_writing import encode_table_rows
from epochfence.log.interface import LogRecord
from epochfence.log.topics import INPUT_TOPICS
from epochfence.protocol.admission import Parameters
from epochfence.wire.codec import OutputDecoder, build_event_decoders


class RebuiltTables:
    """Holds one partition's table in memory at a time. Raises LogError if the replay differs from the decisions."""

    def __init__(self, backup: LogSource, progress: Callable[[str], None]) -> None:
        self._backup, self._progress = backup, progress
        with translate_scratch_errors():
            self._scratch = ScratchDirectory()
            for partition in backup.partitions:
                with self._get_path(partition).open("wb") as file:
                    container = ContainerWriter(file, RECORD_SCHEMA)
                    for record in self._build(partition):
                        container.append(encode_raw_record(record))
                    container.finish()

    def _get_path(self, partition: int) -> Path:
        return self._scratch.path / f"rebuilt-table-{partition}.avro"

    def _build(self, partition: int) -> Iterator[LogRecord]:
        backup = self._backup
        history, topic = backup.partition(partition), backup.facts.table_topic
        recovery = Recovery(
            partition,
            history,
            backup.facts,
            Parameters(),  # unused, since each checkpoint states its own
            build_event_decoders(backup.lookup),
            OutputDecoder(backup.lookup),
            group_offsets=(0,) * len(INPUT_TOPICS),
            on_progress=lambda name, done, total: self._progress(
                f"partition {partition}: building the table, {done:,}"
            ),
        )
        rewrite = recovery.run().rewrite
        stored = history.read(topic, *history.bounds(topic))
        if rewrite is None or rewrite.checkpoint is None:
            yield from stored
            return
        # In the order of their last change, as a processor writes them.
        rows = sorted(((key, row) for key, row in rewrite.records.items() if row), key=lambda pair: pair[1].seq)
        changed_keys = {key.encode() for key in rewrite.records}
        yield from (record for record in stored if record.key not in changed_keys)
        for key, value in encode_table_rows(dict(rows), rewrite.checkpoint):
            yield LogRecord(0, rewrite.checkpoint.stream_time_ms, key, value)

    def read(self, partition: int) -> Iterator[LogRecord]:
        container, decoder = ContainerReader(self._get_path(partition)), RecordDecoder(RECORD_SCHEMA)
        for block in container.read_blocks(container.first_block_position):
            yield from decoder.decode_block(block)
