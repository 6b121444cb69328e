"""One seed: calls arrive in bursts, two replicas publish them, and faults strike. At last the faults end."""

import logging
import math
import shutil
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random

import pytest

from epochfence.errors import LogError
from epochfence.log.topics import OUTCOMES, PUBLISHED_DECISIONS
from epochfence.operations.publishing import store
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.shards import Shard
from tests.support.publishers.calls import Calls
from tests.support.publishers.cluster import Killed, Process, SimulatedCluster
from tests.support.publishers.oracle import DecisionOracle, OutcomeOracle

FAULTS = (
    "kill",
    "failover_in_a_backlog",
    "freeze",
    "outage",
    "lag",
    "errors",
    "rolling_restart",
    "lose_file",
    "stale_file",
    "copy_file",
    "archive",
    "change_answers",
    "change_schema",
    "change_retention",
    "recreate_topic",
    "expire_topic",
)
_REPUBLISHING = ("lose_file", "change_answers", "recreate_topic")
_RETENTIONS_MS = (None, 45_000, 90_000)
_CACHED_CALLS = (1_000, 20, 1)
_DURATION_S = 150
_SETTLING_S = 300
_STEP_S, _SLOW_STEP_S, _LAGGING_STEP_S = 0.05, 0.25, 0.6
_MEMORY = Path("/dev/shm")  # a state file is synced at each transaction


def play(seed, faults=None, kind=None):
    kind = kind or Scenario
    with (
        pytest.MonkeyPatch.context() as monkeypatch,
        tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as folder,
    ):
        monkeypatch.setattr(store, "_CACHED_CALLS", _CACHED_CALLS[seed % len(_CACHED_CALLS)])
        scenario = kind(Random(seed), faults or kind.FAULTS, monkeypatch, Path(folder))
        try:
            scenario.play()
        finally:
            scenario.end()
    return scenario


def _get_other(name):
    return "ab"[name[0] == "a"] + name[1:]


class _Messages(logging.Handler):
    """The publishers' warnings."""

    text = ""

    def emit(self, record):
        self.text += f"{record.getMessage()}\n"

    def __contains__(self, words):
        return words in self.text


class Scenario:
    FAULTS = FAULTS
    PARTITION_COUNTS = (1, 3)
    OUTCOMES_SHARE = 0.8

    def __init__(self, random, faults, monkeypatch, folder):
        self._random, self._faults, self._folder = random, faults, folder
        self.trace = []
        self.topic = OUTCOMES if random.random() < self.OUTCOMES_SHARE else PUBLISHED_DECISIONS
        self._kinds = random.sample(faults, min(len(faults), random.randint(2, 7)))
        self._cluster = SimulatedCluster(monkeypatch, folder, random, random.randint(*self.PARTITION_COUNTS))
        self._calls = Calls(self._cluster, random)
        self.logged = _Messages(logging.WARNING)
        monkeypatch.setattr(logging.getLogger("epochfence"), "handlers", [self.logged])
        monkeypatch.setattr(logging.getLogger("epochfence"), "propagate", False)
        monkeypatch.setattr("epochfence.logger._is_configured", lambda: False)
        self._has_outcomes = self.topic == OUTCOMES
        self._oracle = (OutcomeOracle if self._has_outcomes else DecisionOracle)(
            self._cluster, self._calls, self.logged
        )
        self._cluster.observer = self._oracle
        self.faults = self._oracle.faults
        self._is_avro = "change_schema" in self._kinds
        self._with_answers = random.random() < 0.3
        self._retention_ms = random.choice(_RETENTIONS_MS) if "change_retention" in self._kinds else None
        self._processes = {}
        self._replicas = ["a", "b"]
        self._when_stopped = defaultdict(list)
        self._new_files = set(self._replicas)
        self._blindness_of_backups = {}
        self._is_over = False

    def play(self):
        cluster, random = self._cluster, self._random
        for name in self._replicas:
            cluster.schedule(random.random() * 5, partial(self._start, name))
        for _ in range(random.randint(10, 30)):
            cluster.schedule(random.random() * _DURATION_S, partial(self._calls.send, random.randint(1, 8)))
        for _ in range(random.randint(1, 3) * (random.random() < 0.5) * ("archive" in self._faults)):
            cluster.schedule(random.uniform(40, _DURATION_S), partial(self._strike, "archive"))
        for _ in range(random.randint(3, 12)):
            at_s = random.random() * _DURATION_S
            cluster.schedule(at_s, partial(self._strike, random.choice(self._kinds)))
            if random.random() < 0.5:  # a backlog
                for _ in range(random.randint(1, 4)):
                    cluster.schedule(at_s + random.random(), partial(self._calls.send, random.randint(5, 20)))
        if not cluster.run_until(lambda: self.faults, _DURATION_S + 40):
            self._settle()

    def _settle(self):
        """Each replica must become ready, as a standby and then as the active one."""
        self._cluster.error_rate = 0
        for _ in range(2):
            before = self._oracle.judged.copy()

            def are_judged(before=before):
                are_ready = (self._oracle.judged[one] > before[one] + 3 for one in self._processes.values())
                return self._processes.keys() == set(self._replicas) and all(are_ready)

            if not self._cluster.run_until(lambda: self.faults or are_judged(), _SETTLING_S):
                self._oracle.fail("a publisher does not become ready", self.logged.text[-300:])
            if self.faults:
                return
            for process in self._cluster.list_active():
                self._restart(process.name)
            self._cluster.run_until(lambda: self.faults, 5)

    def end(self):
        self._is_over = True
        for process in list(self._processes.values()):
            self._cluster.kill(process)

    # ---- processes and their files ----

    def _note(self, text):
        self.trace.append(f"{self._cluster.now_s:7.1f}  {text}")

    def _start(self, name):
        while self._when_stopped[name]:
            self._when_stopped[name].pop(0)()
        shard = self._get_shard(name)
        self._note(f"{name} starts: shard {shard}, answers {self._with_answers}, retention {self._retention_ms}")
        options = PublisherOptions(
            is_avro=self._is_avro,
            with_answers=self._with_answers and self._has_outcomes,
            state=self._folder / name / "state",
            outcomes=self._has_outcomes,
            decisions=not self._has_outcomes,
            skip_archived=True,
            shard=shard,
        )
        step_s = self._random.choice((_STEP_S, _STEP_S, _SLOW_STEP_S))
        process = Process(name, options, {"outcomes_retention_ms": self._retention_ms}, step_s, self._on_exit)
        self._processes[name] = process
        self._follow_retention()
        self._note_blindness()
        self._cluster.resume(process)

    def _get_shard(self, name):
        return Shard()

    def _follow_retention(self):
        """The operator gives the topic the longest retention that a running publisher has."""
        if self._has_outcomes:
            retentions = [one.settings.outcomes_retention_ms or math.inf for one in self._processes.values()]
            self._oracle.expire()
            self._oracle.topic_retention_ms = max(retentions)
            self._oracle.shortest_retention_ms = min(self._oracle.shortest_retention_ms, *retentions)

    def _note_blindness(self):
        """A file is new until its publisher has been ready."""
        self._new_files -= {name for name, process in self._processes.items() if self._oracle.judged[process]}
        for name in self._new_files if self._has_outcomes else ():
            self._oracle.note_blindness(name)

    def _on_exit(self, process, error):
        self._note_blindness()
        del self._processes[process.name]
        self._note(f"{process.name} ends: {error!r}")
        if self._needs_new_file(error):
            self._when_stopped[process.name].append(partial(self._delete_file, process.name))
        elif "deleted while they were read" in str(error):
            pass  # the next start goes on, or names what is missing
        elif error is not None and not isinstance(error, Killed) and not self._is_over:
            self._oracle.fail("a publisher ends", repr(error))
        self._cluster.schedule(getattr(process, "downtime_s", 1), partial(self._start, process.name))

    def _needs_new_file(self, error):
        return isinstance(error, LogError) and "archived or deleted" in str(error)

    def _restart(self, name, meanwhile=None):
        if meanwhile is not None:
            self._when_stopped[name].append(partial(meanwhile, name))
        if name in self._processes:
            self._processes[name].is_stopping = True

    def _delete_file(self, name):
        self._note(f"{name} loses its file")
        shutil.rmtree(self._folder / name, ignore_errors=True)
        self._new_files.add(name)

    def _copy(self, source, target):
        """Between two steps, a file has no open transaction."""
        if not (self._folder / source).exists():
            return
        self._note(f"the file of {source} is copied to {target}")
        self._note_blindness()
        shutil.rmtree(self._folder / target, ignore_errors=True)
        shutil.copytree(self._folder / source, self._folder / target)
        self._new_files.discard(target)
        if source in self._new_files:
            self._new_files.add(target)
        if self._has_outcomes:
            self._oracle.blind_until_ms[target] = self._oracle.blind_until_ms[source]

    # ---- faults ----

    def _strike(self, kind):
        active = self._choose_active()
        name = active.name if active and self._random.random() < 0.6 else self._random.choice(self._replicas)
        self._note(f"{kind}, {name}")
        getattr(self, f"_{kind}")(name)

    def _choose_active(self):
        return next(iter(self._cluster.list_active()), None)

    def _kill(self, name, downtime_s=None):
        if process := self._processes.get(name):
            process.downtime_s = downtime_s or self._random.choice((1, 5, 30))
            self._cluster.kill(process)

    def _failover_in_a_backlog(self, name):
        self._kill(name, 30)
        self._lag(_get_other(name))
        for _ in range(self._random.randint(3, 6)):
            self._calls.send(self._random.randint(8, 20))

    def _outage(self, _):
        for name in self._replicas:
            self._kill(name, self._random.choice((20, 50)))

    def _freeze(self, name):
        if process := self._processes.get(name):
            self._cluster.freeze(process, self._random.choice((3, 12, 30)))
            self._oracle.allow_time_to_notice(process)

    def _lag(self, name):
        if process := self._processes.get(name):
            process.step_s = _LAGGING_STEP_S
            self._cluster.schedule(30, lambda: setattr(process, "step_s", _STEP_S))

    def _errors(self, _):
        self._cluster.error_rate = 0.1
        self._cluster.schedule(10, lambda: setattr(self._cluster, "error_rate", 0))

    def _rolling_restart(self, name):
        self._restart(name)
        self._cluster.schedule(self._random.choice((0, 3, 10, 25)), partial(self._restart, _get_other(name)))

    def _lose_file(self, name):
        self._restart(name, self._delete_file)

    def _stale_file(self, name):
        self._copy(name, f"backup of {name}")
        restore = partial(self._copy, f"backup of {name}")
        self._cluster.schedule(self._random.random() * 35, partial(self._restart, name, restore))

    def _copy_file(self, name):
        self._restart(name, partial(self._copy, _get_other(name)))

    def _archive(self, _):
        """The operator usually lets the publishers catch up first. Partitions are cut one after another."""
        is_careful = self._random.random() < 0.8

        def cut(partition):
            if self._calls.archive(partition, self._get_published_offset(partition) if is_careful else math.inf):
                self._note(f"partition {partition} is cut at {self._calls.cut_at_ms[partition] / 1000:.1f}")
                self._note_blindness()

        for partition in range(self._cluster.partition_count):
            self._cluster.schedule(self._random.random() * 3, partial(cut, partition))
        if republishing := [kind for kind in _REPUBLISHING if kind in self._faults]:
            self._cluster.schedule(self._random.random() * 10, partial(self._strike, self._random.choice(republishing)))

    def _get_published_offset(self, partition):
        progress = [offsets.get(partition) for offsets in self._cluster.group_offsets.values()]
        return max((place.offset for place in progress if place), default=0)

    def _change_answers(self, name):
        self._with_answers = not self._with_answers
        self._rolling_restart(name)

    def _change_schema(self, name):
        self._cluster.schema_id = self._random.choice((7, 8, 9))
        self._rolling_restart(name)

    def _change_retention(self, name):
        self._retention_ms = self._random.choice(_RETENTIONS_MS)
        self._rolling_restart(name)

    def _recreate_topic(self, _):
        self._cluster.create(self.topic)
        self._oracle.on_new_topic()
        for process in self._processes.values():
            self._oracle.allow_time_to_notice(process)

    def _expire_topic(self, _):
        if not self._has_outcomes and self.topic in self._cluster.topics:
            for partition in self._cluster.topics[self.topic].partitions:
                partition.expire()
