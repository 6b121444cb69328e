"""How many seeds it takes to notice each mutant of the engine, and each of the machine room's own.

    python -m tests.support.seeded.mutants [--seeds 300]

The median is over runs of seeds from one that noticed to the next.
"""

import argparse
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from multiprocessing import Pool
from statistics import median
from typing import Any
from unittest import mock

from epochfence.clients import planner_call
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.start_election import find_winning_event_id
from epochfence.engine import startup_recovery, timeout_gate
from epochfence.engine.process import assignment
from epochfence.engine.task import PartitionTask
from epochfence.engine.watchdog import Watchdog
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.interface import CommittedRecord, LogRecord
from epochfence.protocol.table_checksum import Completeness
from tests.support.mutants.catalogue import ENGINE
from tests.support.mutants.swap import in_place
from tests.support.seeded import processor
from tests.support.seeded.coordinators import Group, Member, Transaction
from tests.support.seeded.log import SeededLog
from tests.support.seeded.processor import Life
from tests.support.seeded.run import run_seed

_ENOUGH = 5
_HANGS_S = 20


async def _does_not_wait(life: Life, number: int | None = None) -> None:
    """Instead of waiting for what is pending or open."""


@contextmanager
def _one_check_less() -> Iterator[None]:
    """Either of the two is enough in nearly all runs."""
    with (
        mock.patch.object(Life, "wait_for_pending_offsets", _does_not_wait),
        mock.patch.object(processor, "CHECK_AGAIN_S", float("inf")),
    ):
        yield


def _takes_anything(group: Group, member: Member) -> None:
    """Instead of looking at the member and its generation."""


async def _runs_at_once(gateway: Any, start: Any, opened: Any) -> bool:
    gateway._start_background_task(gateway._start_writer.submit(start))
    return True


async def _goes_on(life: Life) -> None:
    """Instead of taking over: the same producer, though a request of it may be left."""
    life._transaction = Transaction(life._room.facts, life.slot, life._producer_epoch)


async def _asks_nobody(life: Life) -> None:
    """Instead of asking the log after an abort."""
    life._doubtful.clear()


def _counts_everything(log: SeededLog, visible: list[LogRecord]) -> list[CommittedDecision]:
    """Instead of waiting for checkpoints."""
    found = [
        decode_committed(log._facts.decisions_topic, CommittedRecord(log.number, *record), log._decoder)
        for record in visible
    ]
    log.decisions += found
    return found


def _moves_the_barrier(queue: Any, timeout_offset: int, now_s: float) -> None:
    queue._barriers, queue._resolved_count = [timeout_gate._Barrier(timeout_offset + 1, now_s)], 0


def _newest_question(told: Any) -> Any:
    questions = [heard.event_id for heard in told if heard.event_id.startswith("run/")]
    return questions[-1] if questions else find_winning_event_id(told)


ROOM: dict[str, Callable[[], Any]] = {
    "commit without the group's generation": lambda: mock.patch.object(Group, "check", _takes_anything),
    "offsets are sent once, and a start does not wait for them": _one_check_less,
    "a start reads to the last stable offset": lambda: mock.patch.object(
        Life, "wait_for_open_transactions", _does_not_wait
    ),
    "an abort keeps its producer": lambda: mock.patch.object(Life, "_take_over_after_an_abort", _goes_on),
    "after an abort the log is not asked": lambda: mock.patch.object(Life, "_settle_doubts", _asks_nobody),
    "clients act on decisions that no checkpoint seals": lambda: mock.patch.object(
        SeededLog, "_seal", _counts_everything
    ),
    "the task takes nothing back after an abort": lambda: mock.patch.object(
        PartitionTask, "abort", lambda task: task.merge.clear(task.committed_offsets)
    ),
    "a tool runs before its start is in the journal": lambda: mock.patch.object(
        ToolGateway, "_claim_start", _runs_at_once
    ),
    "a planner believes the newest question for the right to start": lambda: mock.patch.object(
        planner_call, "find_winning_event_id", _newest_question
    ),
    "a timeout passes hidden answers": lambda: mock.patch.object(timeout_gate, "get_awaited_inputs", return_value=()),
    "a timeout waits for later transactions too": lambda: mock.patch.object(
        timeout_gate._BarrierQueue, "extend_to", _moves_the_barrier
    ),
    "a partition is kept without asking the log": lambda: mock.patch.object(Life, "is_unchanged", return_value=True),
    "a table is trusted without its checksum": lambda: mock.patch.object(
        startup_recovery, "judge_table", return_value=Completeness.COMPLETE
    ),
    "a write-back leaves out the closed calls": lambda: mock.patch.object(
        assignment, "iter_table_records", lambda open_calls, closed_store: open_calls.values()
    ),
    "the watchdog sleeps": lambda: mock.patch.object(Watchdog, "poll_due", return_value=[]),
}
"""What is wrong, and what puts it in place."""


def noticing(broken: Any, seeds: range, enough: int = _ENOUGH) -> Iterator[tuple[int, str]]:
    """The seeds that notice what `broken` puts in place, and what each says first."""
    found = 0
    with broken:
        for seed in seeds:
            said = _said(seed)
            if said is not None:
                yield seed, said
                found += 1
                if found == enough:
                    return


def _said(seed: int) -> str | None:
    try:
        with _bounded():
            problems = run_seed(seed).problems
    except Exception as error:  # noqa: BLE001 - whatever a mutant does is told
        return f"{type(error).__name__}: {error}"
    return problems[0] if problems else None


@contextmanager
def _bounded() -> Iterator[None]:
    def hangs(number: int, frame: Any) -> None:
        raise TimeoutError(f"a run of more than {_HANGS_S} s")

    before = signal.signal(signal.SIGALRM, hangs)
    signal.alarm(_HANGS_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)


def _measure(task: tuple[str, int]) -> str:
    name, seeds = task
    broken = ROOM[name]() if name in ROOM else in_place(next(mutant for mutant in ENGINE if mutant.name == name))
    found = list(noticing(broken, range(seeds)))
    if not found:
        return f"| {name} | none of {seeds} | |"
    places = [-1, *(seed for seed, _ in found)]
    apart = [after - before for before, after in pairwise(places)]
    return f"| {name} | {found[0][0]} | {median(apart):.0f} | {' '.join(found[0][1].split())[:70]} |"


def main() -> int:
    """Prints the rows of the table."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.seeded.mutants", description="Seeds to notice a mutant."
    )
    parser.add_argument("--seeds", type=int, default=400, help="how many are tried on each")
    parser.add_argument("--processes", type=int, default=2, help="at the same time")
    options = parser.parse_args()
    names = [*ROOM, *(mutant.name for mutant in ENGINE)]
    with Pool(options.processes, maxtasksperchild=1) as pool:
        for line in pool.imap(_measure, [(name, options.seeds) for name in names]):
            print(line, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
