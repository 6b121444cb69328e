"""Brokers that are killed, restarted, too few, full, or have a wrong clock."""

import errno
import os
import shutil
import subprocess
from pathlib import Path

from epochfence.wire.codec import CHECKPOINT_KEY
from tests.chaos.brokers import NODES, faked_clock
from tests.chaos.newer_sender import NewerToolCall
from tests.chaos.preloaded import compiled
from tests.chaos.proxy import END_TXN, Fault, Trap
from tests.chaos.stage import Stage, strike_now
from tests.support.waiting import stays, until

TOO_FEW_S = 10.0
SLOW_MS = 10
AWAY_S = 5.0
CALLS = 24
AHEAD = "+1h"
RETENTION_MS = 30 * 60_000
"""Shorter than the wrong clock is wrong."""
_FILLER_BLOCK = bytes(1 << 20)
_TMPFS_BYTES = 96 << 20


def kill_a_leader(stage: Stage) -> str:
    """kill -9 of the broker that leads a partition of the decisions."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        leader = stage.brokers.leader_of(stage.topic("decisions"), 0)
        stage.strike()
        stage.brokers.kill(leader)
        stage.recovered()
        stage.brokers.start(leader)
    return keeper.told()


def kill_the_coordinator_before_the_commit(stage: Stage) -> str:
    """kill -9 of the transaction coordinator, when the offsets are in the transaction and the commit comes next."""
    processor = stage.held("commit")
    keeper = stage.keep(processor)
    with stage.pouring():
        coordinator = stage.brokers.coordinator_of(f"{stage.sandbox.prefix}main-0")
        processor.hold()
        stage.until(processor.is_held, "it stands before its commit")
        stage.strike()
        stage.brokers.kill(coordinator)
        processor.release()
        stage.recovered()
        stage.brokers.start(coordinator)
    return keeper.told()


def kill_the_coordinator_in_mid_commit(stage: Stage) -> str:
    """kill -9 of the transaction coordinator, when it has the commit and has not answered."""
    coordinator = stage.brokers.coordinator_of(f"{stage.sandbox.prefix}main-0")
    keeper = stage.keep(stage.processor(proxied=True))
    with stage.pouring():

        def kill() -> None:
            stage.strike()
            stage.brokers.kill(coordinator)

        trap = stage.proxy.set_trap(Trap(END_TXN, Fault.ANSWER_HELD, seconds=1.0, when_forwarded=kill))
        stage.until(lambda: trap.sprung == 1 and not stage.brokers.runs(coordinator), "a commit came by")
        stage.recovered()
        stage.brokers.start(coordinator)
    return keeper.told()


def kill_the_controller(stage: Stage) -> str:
    """kill -9 of the controller."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        controller = stage.brokers.controller()
        stage.strike()
        stage.brokers.kill(controller)
        stage.recovered()
        stage.brokers.start(controller)
    return keeper.told()


def rolling_restart_of_brokers(stage: Stage) -> str:
    """Every broker is stopped in an orderly way and started again, one after another."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        for node in NODES:
            stage.strike()
            stage.brokers.stop(node)
            stage.brokers.start(node)
            stage.recovered()
    return keeper.told()


def below_min_insync(stage: Stage) -> str:
    """kill -9 of two brokers of three: nothing can be committed until they are back, and nothing is."""
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        victims = NODES[:2]
        for node in victims:
            stage.brokers.kill(node)
        below = strike_now()
        # What was committed a moment before may still come; what is written from then on may not.
        stays(lambda: stage.watch.recovery(below)[0] is None, "nothing is committed with one copy", for_s=TOO_FEW_S)
        stage.strike()
        for node in victims:
            stage.brokers.launch(node)
        stage.recovered()
        stage.brokers.wait_whole()
    return f"{TOO_FEW_S:.0f} s with one broker; measured from the restart of the others; {keeper.told()}"


def a_broker_with_a_wrong_clock(stage: Stage) -> str:
    """One broker's clock is an hour ahead, and calls are remembered for half an hour: none is forgotten for it."""
    stage.sandbox.set(retention_ms=RETENTION_MS)
    node = stage.brokers.leader_of(stage.topic("timeouts"), 0)
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        stage.brokers.stop(node)
        stage.strike(by_arrival=True)
        stage.brokers.start(node, faked_clock(AHEAD))
        stage.recovered()
        ahead = _leads_something(stage, node)
        stage.decided_more(600)
        stage.strike(by_arrival=True)
        stage.brokers.stop(node)
        stage.brokers.start(node)
        stage.recovered()
    rows = [row for part in stage.sandbox.read("epoch-table") for row in part]
    forgotten = sum(row.value is None and row.key != CHECKPOINT_KEY for row in rows)
    assert forgotten == 0, f"{forgotten} calls were forgotten"
    return f"this broker led {ahead} input partitions; no call was forgotten; {keeper.told()}"


def _leads_something(stage: Stage, node: int) -> int:
    """Give the broker its partitions back, and wait until it leads some of the inputs."""
    inputs = [stage.topic(name) for name in ("tool-calls", "timeouts", "results", "compensations")]

    def led() -> int:
        return sum(stage.brokers.leader_of(topic, number) == node for topic in inputs for number in range(4))

    stage.brokers.elect_preferred()
    until(lambda: led() > 0, f"broker {node} leads some of the inputs")
    return led()


def a_full_disk(stage: Stage) -> str:
    """The file system of one broker is full: it leaves, and the other two go on."""
    node = stage.brokers.leader_of(stage.topic("decisions"), 1)
    keeper = stage.keep(stage.processor())
    data = stage.brokers.data(node)
    with stage.pouring():
        stage.brokers.stop(node)
        with _SmallFileSystem(data) as files:
            stage.brokers.start(node)
            stage.brokers.elect_preferred()
            stage.decided_more(100)
            stage.strike()
            files.fill()
            stage.until(lambda: not stage.brokers.runs(node), "the broker has left")
            stage.recovered()
        stage.brokers.start(node)
    return keeper.told()


def a_slow_disk(stage: Stage) -> str:
    """A broker's disk takes its time for every write, and ten times that for a flush."""
    library = compiled("slow_disk", stage.sandbox.directory)
    node = stage.brokers.leader_of(stage.topic("decisions"), 1)
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        stage.brokers.stop(node)
        stage.brokers.start(node, [f"LD_PRELOAD={library}", f"SLOW_DISK_MS={SLOW_MS}"])
        stage.brokers.elect_preferred()
        led = _leads_something(stage, node)
        stage.strike()
        stage.recovered()
        stage.decided_more(400)
        stage.brokers.stop(node)
        stage.brokers.start(node)
    return f"{SLOW_MS} ms a write; this broker led {led} input partitions; {keeper.told()}"


def the_schemas_are_away(stage: Stage) -> str:
    """The only copy of `schemas` is on a broker that is away, when senders have a newer schema: nothing is guessed."""
    newer = NewerToolCall()
    stage.sandbox.send_raw("schemas", [newer.entry])
    node = stage.brokers.leader_of(stage.topic("schemas"), 0)
    stage.brokers.keep_copies(stage.topic("schemas"), 0, [node])
    keeper = stage.keep(stage.processor())
    with stage.pouring():
        stage.brokers.stop(node)  # killed, it would not be believed when it is back: Kafka 4 elects no such leader
        stage.send_values("tool-calls", newer.calls("newer", CALLS, policy="COMPENSATE"))
        said = keeper.processor.stderr
        stage.until(lambda: "waiting for a schema" in said.read_text("utf-8"), "a partition waits for a schema")
        stays(lambda: stage.verdicts()["newer", "REJECT"] == 0, "what cannot be read is not decided", for_s=AWAY_S)
        stage.strike()
        stage.brokers.start(node)
        stage.recovered()
    stage.brokers.keep_copies(stage.topic("schemas"), 0, list(stage.brokers.nodes))  # later rows kill this broker
    stage.all_decided()
    assert stage.verdicts()["newer", "OPEN"] == CALLS, stage.verdicts()
    return f"measured from its return; then {CALLS} calls in a newer schema were opened; {keeper.told()}"


class _SmallFileSystem:
    """A small tmpfs in the place of a directory, with what was in it; afterwards the directory is as it was there."""

    def __init__(self, place: Path) -> None:
        self._place = place
        self._kept = place.with_name(f"{place.name}.kept")
        self._filler = place / "filler"

    def __enter__(self) -> "_SmallFileSystem":
        self._place.rename(self._kept)
        self._place.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={_TMPFS_BYTES}", "chaos", str(self._place)], check=True)
        self._copy(self._kept, self._place)
        return self

    def fill(self) -> None:
        """Until nothing more goes in."""
        with self._filler.open("wb", buffering=0) as filler:
            block = _FILLER_BLOCK
            while block:
                try:
                    filler.write(block)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    block = block[: len(block) // 2]

    def __exit__(self, *_: object) -> None:
        self._filler.unlink(missing_ok=True)
        shutil.rmtree(self._kept)
        self._copy(self._place, self._kept)
        subprocess.run(["umount", "--lazy", str(self._place)], check=True)
        self._place.rmdir()
        self._kept.rename(self._place)

    @staticmethod
    def _copy(there: Path, here: Path) -> None:
        # The indexes are preallocated: only what is written of them takes room.
        subprocess.run(["cp", "--archive", "--sparse=always", f"{there}/.", str(here)], check=True)


def may_mount() -> bool:
    """Whether this process can put a file system in a directory's place."""
    return os.geteuid() == 0 and shutil.which("mount") is not None
