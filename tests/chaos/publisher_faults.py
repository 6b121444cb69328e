"""Kill and freeze two publishers and the archiver, and then compare both topics and the archive with the log.

The archiver deletes from the log, so the scenario copies the log before each run of it.
"""

import json
import os
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, closing
from signal import SIGCONT, SIGKILL, SIGSTOP

from epochfence.audit.segmented_archive import SegmentedArchive
from epochfence.log.kafka.reader import CommittedReader
from epochfence.system.clock import wall_clock_ms
from tests.chaos.stage import PARTITIONS, Stage
from tests.support.independent.codec import Codec
from tests.support.independent.log import INPUTS, Log
from tests.support.logs import builders
from tests.support.processes.status import get, samples
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.servers.ports import free_port_pair

_CALLS_PER_ROUND = 300
_BACKLOG_ROUNDS = 3
_CALLS_PER_BACKLOG = 20_000
_RETENTION_MS = 10_000
_ARCHIVED_TOPICS = (*INPUTS, "decisions")
_ROUNDS = ((SIGKILL, None), (SIGSTOP, "verifying"), (SIGKILL, "deleting"), (SIGSTOP, "deleting"))
"""The signal for the active publisher and the archiver, and the step at which the archiver gets it."""
_SHARD_ROUNDS = ((4, SIGSTOP, 2), (2, SIGKILL, 3))
"""The number of shards, the signal for all of them, and the number of those that replace them."""


def publishers_and_the_archiver(stage: Stage) -> str:
    stage.sandbox.set(retention_ms=_RETENTION_MS)
    stage.keep(stage.processor())
    with ExitStack() as stack:
        site = _Site(stage, stack)
        stage.read_whole_log = site.copy_log
        for number, (signal, step) in enumerate(_ROUNDS):
            site.run_round(number, signal, step)
        site.copy_log()
        repeats = site.compare_decisions()
        site.compare_outcomes()
        archived = site.compare_archive()
    return f"{len(site.call_ids):,} outcomes, none regressed; {repeats:,} decisions repeated; {archived:,} archived"


def failovers_in_a_backlog(stage: Stage) -> str:
    stage.keep(stage.processor())
    with ExitStack() as stack:
        site = _Site(stage, stack)
        for number in range(_BACKLOG_ROUNDS):
            site.fail_over_in_a_backlog(number)
        site.copy_log()
        repeats = site.compare_decisions()
        site.compare_outcomes()
    return f"{len(site.call_ids):,} outcomes, none lost in {_BACKLOG_ROUNDS} failovers; {repeats:,} decisions repeated"


def shards_that_change(stage: Stage) -> str:
    stage.keep(stage.processor())
    with ExitStack() as stack:
        site = _Site(stage, stack, replica_count=0)
        shards = site.start_shards(_SHARD_ROUNDS[0][0])
        for number, (_, signal, count) in enumerate(_SHARD_ROUNDS):
            shards = site.change_shards(number, shards, signal, count)
        site.compare_outcomes()
    return f"{len(site.call_ids):,} rollbacks, none regressed in {len(_SHARD_ROUNDS)} changes"


class _Site:
    def __init__(self, stage, stack, replica_count=2):
        self._stage, self._sandbox, self._stack = stage, stage.sandbox, stack
        self._archive = stage.sandbox.directory / "archive"
        self._copies = defaultdict(dict)
        self._cutoff_ms = 0
        self.call_ids = []
        port = free_port_pair()
        self._publishers = {one: self._start_publisher(one) for one in range(port, port + replica_count)}

    def _start(self, name, command):
        variables = environment() | {
            "EPOCHFENCE_BOOTSTRAP_SERVERS": self._sandbox.bootstrap,
            "EPOCHFENCE_TOPIC_PREFIX": self._sandbox.prefix,
        }
        with (self._sandbox.directory / f"{name}.log").open("a") as log:
            process = subprocess.Popen(command, env=variables, stdout=log, stderr=log, cwd=ROOT)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _start_publisher(self, port):
        options = ["--state", str(self._sandbox.directory / f"{port}.db"), "--metrics-address", f"127.0.0.1:{port}"]
        return self._start(f"publisher-{port}", command_line("publish", "--decisions", *options))

    def start_shards(self, count):
        def start(index):
            name = f"shard-{index}-of-{count}"
            options = ["--state", str(self._sandbox.directory / f"{name}.db"), "--metrics-address", ""]
            return self._start(name, command_line("publish", "--shard", f"{index}/{count}", *options))

        return list(map(start, range(count)))

    def change_shards(self, number, old_shards, signal, count):
        """The old shards are struck during a rollback. Frozen ones wake when the new ones have published its end."""
        call_ids = [f"order-{number}-{index}" for index in range(_CALLS_PER_ROUND)]
        self.call_ids += call_ids
        incarnations = self._open_calls(call_ids)
        self._decide([builders.result(1, call_id=one, incarnation=incarnations[one]) for one in call_ids])
        self._stage.until(lambda: self._read_outcomes().keys() >= set(call_ids), "the successes are published")
        compensations = self._give_up([f"undo/{one}" for one in call_ids])
        for process in old_shards:
            process.send_signal(signal)
        new_shards = self.start_shards(count)
        self._decide(compensations)
        self._stage.until(self._are_all_undone, "the new shards have taken over")
        if signal == SIGSTOP:
            logs = list(self._sandbox.directory.glob(f"shard-*-of-{len(old_shards)}.log"))
            for process in old_shards:
                process.send_signal(SIGCONT)
            self._stage.until(
                lambda: all("another number of shards" in log.read_text() for log in logs), "the old shards wait"
            )
            for process in old_shards:
                process.kill()
        return new_shards

    def _start_archiver(self, signal=0, step=""):
        self.copy_log()
        arguments = map(str, (self._archive, self._cutoff_ms, int(signal), step))
        return self._start(
            "archiver", [sys.executable, "-m", "tests.support.programs.interrupted_archiver", *arguments]
        )

    def _wait_for_both(self):
        """Return the port of the active publisher, once the other stands by."""
        active = []

        def are_settled():
            if any(get(port, "/ready")[0] != 200 for port in self._publishers):
                return False
            active[:] = filter(self._is_active, self._publishers)
            return len(active) == 1

        self._stage.until(are_settled, "one publisher is active, and one stands by")
        return active[0]

    def _decide(self, events):
        before = self._stage.watch.count
        offsets = self._sandbox.send_all(events)
        self._stage.sent += len(offsets)
        self._stage.until(lambda: self._stage.watch.count >= before + len(offsets), "the events are decided")

    def _give_up_calls(self, number, count):
        """Open calls and time them out. Return the events that end their undos."""
        call_ids = [f"order-{number}-{index}" for index in range(count)]
        self.call_ids += call_ids
        return self._give_up(call_ids)

    def _open_calls(self, call_ids):
        """Return the incarnations."""
        calls = [builders.call(call_id=one, occurred_at_ms=wall_clock_ms(), timeout_ms=600_000) for one in call_ids]
        self._decide(calls)
        return {one.key.decode(): one.offset for part in self._sandbox.read("tool-calls") for one in part}

    def _give_up(self, call_ids):
        incarnations = self._open_calls(call_ids)
        self._decide([builders.timeout(1, call_id=one) for one in call_ids])
        return [builders.compensation(2, call_id=one, incarnation=incarnations[one]) for one in call_ids]

    def fail_over_in_a_backlog(self, number):
        """The standby is frozen while the undos are decided, so its next look at the group falls in the backlog."""
        active = self._wait_for_both()
        (standby,) = self._publishers.keys() - {active}
        compensations = self._give_up_calls(number, _CALLS_PER_BACKLOG)
        self._stage.until(lambda: self._has_no_lag(standby), "the active publisher has reported its progress")
        self._publishers[active].kill()
        self._publishers[standby].send_signal(SIGSTOP)
        self._decide(compensations)
        self._publishers[standby].send_signal(SIGCONT)
        self._stage.until(lambda: self._is_active(standby) and self._has_no_lag(standby), "the standby has caught up")
        assert self._are_all_undone(), "the new publisher is ready and has no lag, but an outcome is stale"
        self._publishers[active] = self._start_publisher(active)

    def _is_active(self, port):
        return any(samples(port).get("epochfence_publisher_active", {}).values())

    def _has_no_lag(self, port):
        lags = samples(port).get("epochfence_publisher_lag_records", {})
        return bool(lags) and not any(lags.values()) and get(port, "/ready")[0] == 200

    def run_round(self, number, signal, step):
        """The active publisher is struck while calls are being undone, and returns when they are undone."""
        port = self._wait_for_both()
        compensations = self._give_up_calls(number, _CALLS_PER_ROUND)
        self._publishers[port].send_signal(signal)
        self._decide(compensations)
        if step is not None:
            self._interrupt_archiver(signal, step)
        self._stage.until(self._are_all_undone, "the other publisher has taken over")
        self._cutoff_ms = wall_clock_ms()  # both publishers read this far before the next archive
        if signal == SIGSTOP:
            self._publishers[port].send_signal(SIGCONT)
        else:
            self._publishers[port] = self._start_publisher(port)
        self._wait_for_both()

    def _interrupt_archiver(self, signal, step):
        self._stage.until(lambda: wall_clock_ms() > self._cutoff_ms + _RETENTION_MS, "the earlier calls have expired")
        archiver = self._start_archiver(signal, step)
        struck = os.waitid(os.P_PID, archiver.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        assert struck.si_status == signal, f"the archiver ended with {struck.si_status} before {step}"
        has_second_run_passed = self._start_archiver().wait(120) == 0
        assert has_second_run_passed == (signal == SIGKILL), "a second archiver must run only if the first is dead"
        if signal == SIGSTOP:
            archiver.send_signal(SIGCONT)
            assert archiver.wait(120) == 0, "the archiver has failed after its freeze"

    def copy_log(self):
        topics = {"epoch-table": self._sandbox.read("epoch-table"), "schemas": [self._read_all("schemas", 1)]}
        for name in _ARCHIVED_TOPICS:
            for partition, records in enumerate(self._sandbox.read(name)):
                self._copies[name, partition].update({record.offset: record for record in records})
            topics[name] = [list(self._copies[name, partition].values()) for partition in range(PARTITIONS)]
        return Log(self._sandbox.prefix, topics)

    def _read_all(self, name, partitions=PARTITIONS, isolation="read_committed"):
        reader = CommittedReader(self._sandbox.reader_config | {"isolation.level": isolation}, self._stage.topic(name))
        records, ended = [], set()

        def read_on():
            batch = reader.fetch()
            records.extend(batch.records)
            ended.update(batch.at_end)
            return len(ended) == partitions

        with closing(reader.consumer):
            reader.assign(dict.fromkeys(range(partitions), 0))
            self._stage.until(read_on, f"{name} is read")
        return records

    def _read_outcomes(self, isolation="read_committed"):
        outcomes = defaultdict(list)
        for record in self._read_all("outcomes", isolation=isolation):
            outcomes[record.key.decode()].append(json.loads(record.value)["outcome"])
        return outcomes

    def _are_all_undone(self):
        newest = {call_id: history[-1] for call_id, history in self._read_outcomes().items()}
        return newest == dict.fromkeys(self.call_ids, "undone")

    def compare_outcomes(self):
        assert self._are_all_undone(), "an outcome is stale"
        for call_id, history in self._read_outcomes("read_uncommitted").items():
            assert history == sorted(history, key=["done", "being undone", "undone"].index), f"{call_id}: {history}"

    def compare_decisions(self):
        """Deduplicate as the guide says. Return the number of repeats."""
        codec, fields = Codec(), ("seq", "call_id", "verdict")
        logged = [
            [codec.decode("decision", record.value) for record in self._copies["decisions", partition].values()]
            for partition in range(PARTITIONS)
        ]
        expected = [[[one[name] for name in fields] for one in part] for part in logged]

        def is_complete():
            kept = [[] for _ in range(PARTITIONS)]
            for record in self._read_all("published-decisions"):
                one, part = json.loads(record.value), kept[record.partition]
                if not part or one["seq"] > part[-1][0]:
                    part.append([one[name] for name in fields])
            return kept == expected

        self._stage.until(is_complete, "the published decisions equal the log")
        return len(self._read_all("published-decisions")) - sum(map(len, expected))

    def compare_archive(self):
        """Each record must be either in the archive or in Kafka. Return the number of archived decisions."""
        archive, counts = SegmentedArchive(self._archive), defaultdict(int)
        for name in _ARCHIVED_TOPICS:
            for partition, live in enumerate(self._sandbox.read(name)):
                history, topic = archive.partition(partition), self._stage.topic(name)
                archived = list(history.read(topic, *history.bounds(topic)))
                found = [(one.offset, one.key, one.value) for one in (*archived, *live)]
                copied = [(one.offset, one.key, one.value) for one in self._copies[name, partition].values()]
                assert found == copied, f"the archive and Kafka do not add up to {name}[{partition}]"
                counts[name] += len(archived)
        assert counts["decisions"] >= 3 * _CALLS_PER_ROUND, "too little was archived to tell"
        return counts["decisions"]
