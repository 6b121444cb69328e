"""A planner, a gateway, a compensator and a reader that work without a pause, and a count of what their tools did.

They are the load of faults that stop bare producers of librdkafka, which `tests.support.logs.load` has.
"""

import asyncio
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from epochfence.clients import Committed, Decisions, MemoryJournal, Planner, Unknown, blocking
from epochfence.protocol.vocabulary import CommittedBy
from epochfence.settings import Settings, load_settings
from tests.chaos.stage import AT_WORK_WITHIN_S, Stage

_NAME = "user"
_CALLERS = 3
_PAUSE_S = 0.15


class Users:
    """The clients of one stage. Each has a connection of its own, as it would in a process of its own."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._numbers = itertools.count()
        self.is_over = False
        self.ran: Counter[str] = Counter()
        self.undone: set[str] = set()
        self.committed: set[str] = set()
        """The calls whose success the planner was told."""
        self.read_as: dict[str, CommittedBy] = {}
        self.seqs: dict[int, list[int]] = defaultdict(list)
        self.slowest_s = 0.0

    async def quick(self, run) -> str:
        self.ran[run.call_id] += 1
        return "done"

    async def late(self, run) -> str:
        """A tool that answers only after its call was undone."""
        self.ran[run.call_id] += 1
        while run.call_id not in self.undone:
            await asyncio.sleep(0.05)
        return "done, late"

    async def undo(self, run) -> None:
        self.undone.add(run.call_id)

    async def read(self, connection) -> None:
        async for found in Decisions(connection).read():
            self.seqs[found.partition].append(found.decision.seq)
            if found.decision.committed_by is not None:
                self.read_as[found.decision.call_id] = found.decision.committed_by

    async def call(self, connection) -> None:
        """Make calls until `is_over`. One caller has the late tool."""

        async def caller(tool: str, timeout_ms: int) -> None:
            while not self.is_over:
                call_id = f"{_NAME}-{next(self._numbers)}"
                while isinstance(outcome := await planner.call(tool, call_id=call_id, timeout_ms=timeout_ms), Unknown):
                    await asyncio.sleep(_PAUSE_S)
                assert isinstance(outcome, Committed) == (tool == "quick"), outcome
                if tool == "quick":
                    self.committed.add(call_id)
                await asyncio.sleep(_PAUSE_S)

        async with Planner(connection, compensated_elsewhere=True) as planner:
            await asyncio.gather(caller("late", 300), *(caller("quick", 600_000) for _ in range(_CALLERS)))

    def work_again(self, *, by_arrival: bool = False) -> None:
        """Wait until a new call is committed, another one is undone, and every partition decides. Fails if late."""
        self._stage.strike(limit_s=AT_WORK_WITHIN_S, by_arrival=by_arrival)
        first = next(self._numbers)

        def both_ends_were_read() -> bool:
            newest = itertools.islice(reversed(self.read_as.copy().items()), 100)  # the reader's thread adds to it
            return len({by for call_id, by in newest if int(call_id.partition("-")[2]) > first}) == 2

        self._stage.until(both_ends_were_read, "a new call is committed and another one is undone")
        self._stage.recovered()
        took_s = time.monotonic() - self._stage.strikes[-1].at_s
        print(f"at work after {took_s:.1f} s ({len(self._stage.strikes)})", flush=True)
        self.slowest_s = max(self.slowest_s, took_s)
        assert took_s <= AT_WORK_WITHIN_S, f"the clients worked again only after {took_s:.1f} s"

    def is_settled(self) -> bool:
        """Whether the reader has seen the end of every call whose tool ran."""
        return set(self.ran) <= set(self.read_as)

    def check(self) -> None:
        """The effects, the planner's answers and the reader's decisions agree."""
        assert set(self.ran.values()) == {1}, f"tools ran twice: {self.ran.most_common(3)}"
        assert set(self.ran) - self.undone == self.committed, "the effects are not those of the committed calls"
        assert {name for name, by in self.read_as.items() if by is not CommittedBy.COMPENSATION} == self.committed
        for number, seqs in self.seqs.items():
            assert seqs == list(range(1, len(seqs) + 1)), f"the reader missed or repeated a decision of {number}"

    @property
    def told(self) -> str:
        """A remark for the table."""
        return f"all clients worked after {self.slowest_s:.1f} s"


@contextmanager
def at_work(stage: Stage) -> Iterator[Users]:
    """`epochfence run` with the default timeouts, and all clients. No process and no client is started again."""
    defaults = Settings.model_fields
    stage.sandbox.set(**{name: defaults[name].default for name in ("session_timeout_ms", "transaction_timeout_ms")})
    users, processor = Users(stage), stage.unattended(proxied=False)
    settings = load_settings(bootstrap_servers=stage.brokers.bootstrap_servers, topic_prefix=stage.sandbox.prefix)
    with (
        blocking.connect(settings) as of_planner,
        blocking.connect(settings) as of_gateway,
        blocking.connect(settings) as of_compensator,
        blocking.connect(settings) as of_reader,
        blocking.Compensator(of_compensator, users.undo, journal=MemoryJournal(), settle_ms=None),
        blocking.ToolGateway(of_gateway, {"quick": users.quick, "late": users.late}, journal=MemoryJournal()),
    ):
        reading = asyncio.run_coroutine_threadsafe(users.read(of_reader.connection), of_reader.home.loop)
        stage.poured = asyncio.run_coroutine_threadsafe(users.call(of_planner.connection), of_planner.home.loop)
        try:
            stage.decided_more(50)
            yield users
            users.is_over = True
            stage.until(lambda: stage.poured.done() and users.is_settled(), "every call has ended")
            stage.poured.result()
        finally:
            stage.poured.cancel()
            if not reading.cancel():
                reading.result()
    users.check()
    stage.sent += stage.sandbox.inputs_of(_NAME)
    stage.until(lambda: stage.sandbox.sealed() >= stage.total, "every event has a decision that counts")
    print(stage.told_of(processor), flush=True)
