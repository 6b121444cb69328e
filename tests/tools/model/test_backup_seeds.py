"""Backups, kills, rivals, losses, archives and pruning in seeded order. A restore equals the log at its point."""

import random
import shutil
from collections import Counter
from contextlib import closing, suppress
from itertools import count

import pytest

from epochfence.audit.backups.downloads import RECORD_SCHEMA
from epochfence.audit.backups.points import format_point_name, iter_point_numbers
from epochfence.audit.backups.reading import open_backup
from epochfence.audit.backups.stores import FolderStore
from epochfence.audit.export_datums import RecordDecoder
from epochfence.audit.export_files import ContainerReader
from epochfence.audit.live_sources import FileSource
from epochfence.errors import UsageError
from epochfence.log.archive_marks import is_reconstructed
from epochfence.operations.backing_up import objects
from epochfence.operations.backing_up.live_logs import LiveFile
from epochfence.operations.backing_up.run import OvertakenError, back_up
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file
from epochfence.system import files
from tests.support.logs.archived_cluster import DECODER, TOPICS, ArchivedCluster, read_rows
from tests.support.logs.file_clock import DAY_MS, PREFIX, FastLog, records_of
from tests.support.logs.file_log import proof_of
from tests.support.logs.interrupted_store import InterruptedStore, Killed
from tests.support.logs.personal_data import give_up


@pytest.fixture(autouse=True)
def small_objects_without_syncs(monkeypatch):
    monkeypatch.setattr(objects, "OBJECT_BYTES", 2_500)
    monkeypatch.setattr(files, "_sync_descriptor", lambda descriptor: None)


class ClusterScenario:
    def __init__(self, seed, folder):
        self.chance, self.folder = random.Random(seed), folder
        self.log, self.numbers = ArchivedCluster(), count()
        self.running, self.seen = [], Counter()
        self.promised_ends = {}  # what the newest finished run must have
        self.may_prune = self.chance.random() < 0.8

    def work(self):
        """The second call is opened by a client that has read the first one's result, as an undo is."""
        log, events, chance = self.log, self.log.events, self.chance
        name = f"call-{next(self.numbers)}"
        log.call(name, chance.randbytes(100))
        log.call(f"after {name}")
        if chance.random() < 0.1:
            self.running.append(log.send(events.tool_call(f"slow {name}"), skipped_offsets=chance.randrange(4)))
        elif self.running and chance.random() < 0.4:
            log.send(events.result(self.running.pop(0)))
        if chance.random() < 0.3:
            log.send(events.entry("resource/stock", name.encode(), keep_ms=30 * DAY_MS), skipped_offsets=1)
        if chance.random() < 0.2:
            log.append(events.entry("resource/undecided", name.encode()))

    def wait(self):
        self.log.events.now_ms += self.chance.randrange(3 * DAY_MS)

    def archive(self):
        self.log.archive(stop_after=self.chance.choice([None, None, self.chance.randrange(12)]))

    def back_up(self, store=None):
        prune = self.may_prune and self.chance.random() < 0.7
        ends = {(topic, n): len(self.log.partition(n).topics[PREFIX + topic]) for topic in TOPICS for n in range(3)}
        try:
            result = back_up(self.log, store or FolderStore(self.folder), prune=prune)
        except OvertakenError:
            self.seen["overtaken"] += 1
            return
        except UsageError as error:
            assert "add --prune" in str(error)  # noqa: PT017 - only if the archive has overtaken the backup
            self.seen["gap"] += 1
            return
        self.promised_ends = {key: max(end, self.promised_ends.get(key, 0)) for key, end in ends.items()}
        self.seen["pruned"] += bool(result.deleted_count)
        if prune and store is None:
            self.assert_archived_calls_are_gone()

    def back_up_under_load(self):
        moments = set(self.chance.sample(range(45), 5))
        requests = count()
        self.log.between_requests = lambda: self.work() if next(requests) in moments else None
        self.back_up()
        self.log.between_requests = lambda: None

    def kill_a_backup(self):
        with suppress(Killed):
            self.back_up(InterruptedStore(self.folder, self.chance.randrange(4, 60)))

    def overtake(self):
        self.work()
        self.wait()
        self.log.archive()
        self.back_up()

    def race_two_backups(self):
        def rival():
            self.work()
            self.back_up()

        self.back_up(InterruptedStore(self.folder, self.chance.randrange(25), rival))

    def lose_objects(self):
        """One run must mend any loss. Without the archive, it can do so only from the log's start on."""
        store = FolderStore(self.folder)
        numbers = list(iter_point_numbers(store))
        if not numbers or not self.may_prune:
            return
        self.log.archive()
        paths = sorted(path for path in self.folder.rglob("*") if path.is_file())
        paths.remove(self.folder / format_point_name(self.chance.choice(numbers)))
        for path in self.chance.sample(paths, min(len(paths), self.chance.choice([1, 2, 10]))):
            path.unlink() if self.chance.random() < 0.5 else path.write_bytes(b"damaged")
        reports = []
        back_up(self.log, store, prune=True, known_point=numbers[0], on_damage=reports.append)
        self.seen["mended"] += len(reports)
        self.restore()

    def restore(self):
        if not any(iter_point_numbers(FolderStore(self.folder))):
            return
        promised = self.promised_ends
        backup = open_backup(InterruptedStore(self.folder, self.chance.randrange(40), self.overtake))
        assert backup.damage == []
        source = ImportSource(backup, PREFIX, lambda words: None)
        opened, committed = set(), set()
        for number, copied in enumerate(backup.point.partitions):
            partition = self.log.partition(number)
            for topic, stored in copied.ranges.items():
                start, end, everything = stored.first_offset, stored.next_offset, partition.topics[PREFIX + topic]
                assert start <= partition.starts[PREFIX + topic] or topic != "decisions"
                assert sum(record.offset < end for record in everything) >= promised.get((topic, number), 0)
                expected = [record for record in everything if start <= record.offset < end]
                restored = list(source.read_records(topic, number, self.log.facts))
                if topic == "decisions":
                    assert [record[1:] for record in restored[: len(expected)]] == [record[1:] for record in expected]
                    has_decided_more = len(restored) > len(expected)  # the import decides what was open
                    decisions = (DECODER.decode_decision(one.value) for one in everything if one.offset < end)
                    committed |= {decision.call_id for decision in decisions if decision.verdict == "COMMIT"}
                else:
                    assert [record for record in restored if record.offset < end] == expected
                if topic == "tool-calls":
                    opened |= {record.key.decode() for record in expected}
            table = read_rows(source.read_records("epoch-table", number, self.log.facts))
            seq = copied.head.seq if copied.head else 0
            at_point = self.log.get_table(number, seq)
            assert all(row == at_point[key] for key, row in table.items() if row.seq <= seq)
            assert has_decided_more or table == at_point
            assert not any(map(is_reconstructed, table.values()))
        assert {name.removeprefix("after ") for name in opened if name.startswith("after ")} <= committed
        self.seen["restored from a cut" if backup.cuts else "restored"] += 1

    def assert_archived_calls_are_gone(self):
        archived = set()
        for partition in map(self.log.partition, self.log.partitions):
            start = partition.starts[PREFIX + "decisions"]
            decisions = partition.topics[PREFIX + "decisions"]
            archived |= {one.key for one in decisions if one.offset < start and one.key.startswith(b"call-")}
            archived -= {one.key for one in decisions if one.offset >= start}
        for path in self.folder.rglob("*.avro"):
            if path.read_bytes() == b"damaged":
                continue
            container = ContainerReader(path)
            for block in container.read_blocks(container.first_block_position):
                assert not archived & {record.key for record in RecordDecoder(RECORD_SCHEMA).decode_block(block)}


def run_on_a_cluster(seed, folder):
    scenario = ClusterScenario(seed, folder)
    weights = {"work": 8, "wait": 4, "archive": 3, "back_up": 4, "restore": 2}
    weights |= {"back_up_under_load": 2, "kill_a_backup": 4, "race_two_backups": 2, "lose_objects": 2}
    for step in scenario.chance.choices(list(weights), list(weights.values()), k=60):
        getattr(scenario, step)()
        if step in ("back_up_under_load", "kill_a_backup") and scenario.chance.random() < 0.5:
            scenario.restore()
    scenario.restore()
    return +scenario.seen


def test_the_first_seeds_reach_every_kind_of_event_on_a_cluster(tmp_path):
    seen = sum((run_on_a_cluster(seed, tmp_path / str(seed)) for seed in range(4)), Counter())
    assert seen.keys() == {"overtaken", "gap", "mended", "pruned", "restored", "restored from a cut"}


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(4, 24))
def test_each_restore_of_a_cluster_equals_the_log_at_its_point(seed, tmp_path):
    run_on_a_cluster(seed, tmp_path / "backup")


def test_pruning_that_is_killed_at_any_request_is_finished_by_the_next_run(tmp_path):
    scenario = ClusterScenario(0, tmp_path / "first")
    for _ in range(2):
        scenario.log.events.now_ms += 3 * DAY_MS
        scenario.work()
        back_up(scenario.log, FolderStore(scenario.folder))
    scenario.log.archive()
    for after in count():
        scenario.folder = shutil.copytree(tmp_path / "first", tmp_path / str(after))
        with suppress(Killed):
            assert back_up(scenario.log, InterruptedStore(scenario.folder, after), prune=True).deleted_count
            break
        assert open_backup(FolderStore(scenario.folder)).damage == []
        back_up(scenario.log, FolderStore(scenario.folder), prune=True)
        scenario.assert_archived_calls_are_gone()


def test_decisions_that_no_archive_has_moved_are_not_pruned(tmp_path):
    log, store = ArchivedCluster(1), FolderStore(tmp_path)
    for name in ("archived", "deleted by hand", "young"):
        log.events.now_ms += 3 * DAY_MS
        last = log.call(name)
        if name == "deleted by hand":
            log.archive(stop_after=0)
    back_up(log, store)
    log.partition(0).starts[log.facts.decisions_topic] = log.partition(0).topics[log.facts.decisions_topic][-1].offset
    assert not back_up(log, store, prune=True).is_new
    assert (open_backup(store).cuts, open_backup(store).partitions[0].ends_at.seq) == ({}, last.seq)


@pytest.mark.rotating(one_in=3)
@pytest.mark.parametrize("seed", range(6))
def test_each_restore_of_a_file_equals_the_log_at_its_point(seed, tmp_path):
    """The archive can overtake the backup here, which then copies from its segments, erased or not."""
    chance, path, folder = random.Random(seed), tmp_path / "log", tmp_path / "backup"
    at_point = None
    with FastLog(path, 400) as log:
        for number in range(30):
            step = chance.choice(["work", "work", "archive", "back up", "kill"]) if 0 < number < 29 else "work"
            if step == "work":
                log.calls([f"call-{number}-{index}" for index in range(3)], 50, 50)
                log.send(log.entry("conversation/trip", b"{}"))
                if chance.random() < 0.1:
                    give_up(log, *log.send(log.tool_call(f"owed-{number}")))
                log.now_ms += chance.randrange(3 * DAY_MS)
            if step == "archive":
                log.archive(tmp_path / "archive", 2, without_bodies=seed % 2 == 1)
            if step == "back up" and (stored := sorted(folder.glob("data/*"))) and chance.random() < 0.5:
                chance.choice(stored).unlink()
            if step in ("back up", "kill") or number == 29:
                with closing(LiveFile(path)) as source, suppress(Killed):
                    back_up(source, InterruptedStore(folder, chance.randrange(4, 12) if step == "kill" else -1))
                    at_point = records_of(path)
                if at_point is not None:
                    assert_restores_to(folder, tmp_path / f"restored-{number}", at_point)


def assert_restores_to(folder, path, expected):
    import_to_file(ImportSource(open_backup(FolderStore(folder)), PREFIX, lambda words: None), path)
    restored = records_of(FileSource(path))
    assert proof_of(path).findings == []
    for (topic, number), records in expected.items():
        if topic == "epoch-table":
            assert read_rows(restored[topic, number]) == read_rows(records)
        elif topic != "schemas" and records:
            found = restored[topic, number][-len(records) :]  # the archived ones come first
            size = 3 if topic == "decisions" else 4  # a checkpoint has the new topic ids
            assert [record[:size] for record in found] == [record[:size] for record in records]
