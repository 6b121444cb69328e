"""Failovers with standbys. The workers compare each copy that they promote with a cold load."""

from epochfence.log.kafka.acls_by_role import Acl
from epochfence.wire.codec import CHECKPOINT_KEY
from tests.chaos.stage import PARTITIONS, Scenario, Stage
from tests.support.programs.compared_processor import TORN, ComparedProcessor, logged

PROPERTIES = {"log.cleaner.backoff.ms": "500"}
_NEVER_MS = 600_000
"""A transaction timeout that no scenario can wait for."""
_TOMBSTONE_RETENTION_MS = 10_000


def with_standbys(scenario: Scenario) -> Scenario:
    def changed(stage: Stage) -> str:
        stage.sandbox.usual["standby"] = True
        stage.sandbox.set()
        return scenario(stage)

    return changed


def _start(stage: Stage, slots: str, on_disk: bool, point: str = "commit") -> list[ComparedProcessor]:
    workers: list[ComparedProcessor] = []
    for slot in slots:
        workers.append(ComparedProcessor(stage.sandbox, slot, point=point, on_disk=on_disk))
        workers[-1].start()
        _wait_shared(stage, *workers)
    return workers


def _wait_shared(stage: Stage, *workers: ComparedProcessor) -> None:
    def is_shared() -> bool:
        shares = [worker.owned for worker in workers]
        return all(shares) and sorted(number for share in shares for number in share) == list(range(PARTITIONS))

    stage.until(is_shared, "the workers share the partitions")


def _wake(stage: Stage, sleeper: ComparedProcessor, other: ComparedProcessor) -> None:
    """If it was fenced it restarts. Until then, its last `ready` line is an old one."""
    before = len(logged(sleeper, "ready"))
    sleeper.resume()
    stage.until(lambda: len(logged(sleeper, "ready")) > before, "it has rejoined")
    _wait_shared(stage, other, sleeper)


def _wait_standing_by(stage: Stage, follower: ComparedProcessor, owner: ComparedProcessor) -> None:
    """A worker that restarts within its session serves its own partitions first, and loads its standbys afterwards."""

    def has_copies() -> bool:
        return set(owner.owned) <= set(logged(follower, "standing by")[-1]["partitions"])

    stage.until(has_copies, "it has copies of the other worker's tables")


def _stop(stage: Stage, leaving: ComparedProcessor, *staying: ComparedProcessor) -> None:
    stage.decided_more(60)
    stage.strike()
    assert leaving.stop() == 0, leaving.excerpt()
    _wait_shared(stage, *staying)
    stage.recovered()


def _judge(*workers: ComparedProcessor) -> str:
    count = sum(worker.count_equal_promotions() for worker in workers)
    assert count, "no copy was promoted"
    return f"{count} promoted copies equal a cold load"


def rolling_restart(stage: Stage, on_disk: bool) -> str:
    """Only the very first start loads a table. Calls expire meanwhile."""
    stage.sandbox.set(retention_ms=8_000)
    workers = _start(stage, "abc", on_disk)
    with stage.pouring():
        for worker in workers:
            _stop(stage, worker, *(other for other in workers if other is not worker))
            worker.start()
            _wait_shared(stage, *workers)
    assert [worker.count_cold_loads() for worker in workers] == [PARTITIONS, 0, 0]
    return _judge(*workers)


def zombie(stage: Stage, on_disk: bool, point: str) -> str:
    """It wakes up when the heir has decided its inputs, rejoins, and then inherits everything."""
    stage.sandbox.set(transaction_timeout_ms=_NEVER_MS)
    heir, sleeper = _start(stage, "ab", on_disk, point)
    stage.keep(sleeper)
    with stage.pouring():
        sleeper.hold()
        stage.until(sleeper.is_held, f"it stands at {point}")
        sleeper.suspend()
        stage.strike()
        _wait_shared(stage, heir)
        stage.recovered()
        assert heir.count_cold_loads() == PARTITIONS
        sleeper.release()
        _wake(stage, sleeper, heir)
        _wait_standing_by(stage, sleeper, heir)
        _stop(stage, heir, sleeper)
    assert sleeper.count_cold_loads() == 0
    return _judge(heir, sleeper)


def torn_transactions(stage: Stage, on_disk: bool) -> str:
    """The owner dies after half of its decisions were committed, and then after half of its table rows."""
    stage.sandbox.set(transaction_timeout_ms=_NEVER_MS)
    heir, victim = _start(stage, "ab", on_disk)
    with stage.pouring():
        for topic, rebuilds in (("decisions", 0), ("epoch-table", 1)):
            victim.tear(stage.topic(topic))
            assert victim.wait_exit() == TORN, victim.excerpt()
            stage.strike()
            _wait_shared(stage, heir)
            stage.recovered()
            assert heir.count_cold_loads() == PARTITIONS + rebuilds
            victim.start()
            _wait_shared(stage, heir, victim)
            stage.decided_more(60)
    return _judge(heir, victim)


def missed_tombstones(stage: Stage, on_disk: bool) -> str:
    """While a standby stands still, calls expire, and compaction removes their rows and their tombstones."""
    sandbox = stage.sandbox
    compaction = {"delete.retention.ms": _TOMBSTONE_RETENTION_MS, "segment.ms": 1_000, "min.cleanable.dirty.ratio": 0.0}
    for setting, value in compaction.items():
        sandbox.alter("epoch-table", setting, str(value))

    def read_keys() -> list[set[bytes | None]]:
        return [{row.key for row in rows} - {CHECKPOINT_KEY} for rows in sandbox.read("epoch-table")]

    owner, sleeper = _start(stage, "ab", on_disk)
    with stage.pouring(new_calls=3, pause_s=0.3):
        known = read_keys()
        stage.decided_more(60)
        sleeper.suspend()
        assert owner.stop() == 0
        sandbox.set(retention_ms=3_000)
        owner.start()
        stage.until(lambda: all(map(set.difference, known, read_keys())), "calls have left no trace in the table")
        stage.keep(sleeper)
        _wake(stage, sleeper, owner)
        _stop(stage, owner, sleeper)
    remark = _judge(owner, sleeper)
    assert any("missed tombstones" in line["why"] for line in logged(sleeper, "a standby's copy is loaded again"))
    return remark


def broker_and_owner_killed(stage: Stage, on_disk: bool) -> str:
    """The leader of a followed table dies together with its owner. After their return, the other worker leaves."""
    stage.sandbox.set(transaction_timeout_ms=60_000)
    heir, victim = _start(stage, "ab", on_disk)
    keeper = stage.keep(heir)
    with stage.pouring():
        leader = stage.brokers.leader_of(stage.topic("epoch-table"), victim.owned[0])
        stage.brokers.kill(leader)
        victim.kill()
        stage.strike()
        _wait_shared(stage, heir)
        stage.recovered()
        victim.start()
        stage.brokers.start(leader)
        _wait_shared(stage, heir, victim)
        keeper.release()
        _stop(stage, heir, victim)
    return f"{_judge(heir, victim)}; {keeper.told()}"


def acls_revoked(stage: Stage, on_disk: bool) -> str:
    """First nobody may read the table. Then the heir may not abort the dead owner's transaction, which times out."""
    stage.sandbox.set(transaction_timeout_ms=15_000)
    heir, victim = workers = _start(stage, "ab", on_disk)
    with stage.pouring():
        with stage.brokers.without(Acl("topic", stage.topic("epoch-table"), "READ")):
            stage.until(lambda: all(logged(one, "waiting for a right") for one in workers), "both miss the ACL")
            before = {worker: len(worker.readies()) for worker in workers}
        stage.until(lambda: all(len(one.readies()) > before[one] for one in workers), "both are back")
        _wait_shared(stage, *workers)
        victim.hold()
        stage.until(victim.is_held, "its transaction is open")
        with stage.brokers.without(Acl("transactional id", f"{stage.sandbox.prefix}b-0", "WRITE")):
            victim.kill()
            stage.strike()
            _wait_shared(stage, heir)
            stage.recovered()
    assert logged(heir, "any open transaction of a worker that has left must time out")
    assert logged(heir, "restored")[-1]["promoted"]
    return _judge(*workers)
