"""The scenario with several shards, whose number changes while they run. `a1` and `b1` are the replicas of shard 1."""

from functools import partial

from epochfence.errors import UsageError
from epochfence.log.topics import FORWARDED_UNDOS, publisher_id
from epochfence.operations.publishing.shards import Shard
from tests.support.publishers.scenario import FAULTS, Scenario

_SHARD_FAULTS = ("change_shards", "change_shards_in_a_freeze", "stop_shard", "recreate_forwarded", "expire_forwarded")


class ShardedScenario(Scenario):
    FAULTS = (*FAULTS, *_SHARD_FAULTS)
    PARTITION_COUNTS = (2, 4)
    OUTCOMES_SHARE = 1

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._cluster.has_shards = True
        self._forwarded_partition_count = self._random.randint(1, 4)
        self._recreate_forwarded(None)
        self._calls.long_id_share = self._random.choice((0, 0.2))
        if shard_faults := [kind for kind in self._faults if kind in _SHARD_FAULTS]:
            self._kinds += self._random.choices(shard_faults, k=3)
        self._set_count(self._random.randint(1, self._cluster.partition_count))
        self._scheduled = set(self._replicas)
        """The replicas that run, or will be started again."""
        self._new_files = set(self._replicas)

    def _set_count(self, count):
        self._count = count
        self._replicas = [f"{letter}{index}" for index in range(count) for letter in "ab"]

    def _get_shard(self, name):
        return Shard(int(name[1:]), self._count)

    def _start(self, name):
        if name in self._replicas:
            super()._start(name)
        else:
            self._scheduled.remove(name)

    def _needs_new_file(self, error):
        is_of_other_shard = isinstance(error, UsageError) and "lacks calls of shard" in str(error)
        return is_of_other_shard or super()._needs_new_file(error)

    def _choose_active(self):
        return self._random.choice(self._cluster.list_active() or [None])

    def _get_published_offset(self, partition):
        groups = (publisher_id(self._cluster.prefix, self._get_shard(name).name) for name in self._replicas)
        places = [self._cluster.group_offsets[group].get(partition) for group in groups]
        return min(place.offset if place else 0 for place in places)

    def _rolling_restart(self, _):
        for name in sorted(self._scheduled):
            self._cluster.schedule(self._random.choice((0, 3, 10, 25)), partial(self._restart, name))

    def _change_shards(self, name):
        """The new replicas start at once, and the old ones restart in any order. Some get a copy of an old file."""
        self._set_count(self._random.randint(1, self._cluster.partition_count))
        self._rolling_restart(name)
        for added in sorted(set(self._replicas) - self._scheduled):
            if not (self._folder / added).exists():
                self._new_files.add(added)
            if self._random.random() < 0.5:
                self._copy("a0", added)
            self._scheduled.add(added)
            self._start(added)

    def _change_shards_in_a_freeze(self, _):
        """The old replicas wake with records to write, and believe that they are active."""
        for process in self._processes.values():
            self._lag(process.name)
        self._calls.send(20)
        self._cluster.schedule(self._random.uniform(1, 6), self._freeze_all_and_change_shards)

    def _freeze_all_and_change_shards(self):
        for process in self._cluster.list_active():
            self._cluster.freeze(process, 45)
            self._oracle.allow_time_to_notice(process)
        self._change_shards(None)
        self._cluster.schedule(5, partial(self._calls.send, 20))

    def _stop_shard(self, name):
        for letter in "ab":
            self._kill(letter + name[1:], 40)

    def _recreate_forwarded(self, _):
        self._cluster.create(FORWARDED_UNDOS, self._forwarded_partition_count)

    def _expire_forwarded(self, _):
        for partition in self._cluster.topics[FORWARDED_UNDOS].partitions:
            partition.expire()
