"""A shop that knows nothing of keys, and replicas of an agent on a log in memory. For tests of the core."""

import asyncio
import inspect
from collections import defaultdict
from contextlib import AsyncExitStack, suppress

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.clients import Planner
from epochfence.protocol.admission import Parameters
from epochfence.stories.states import state_of_record
from epochfence.testing import MemoryCluster, run


class Shop:
    """Rows of numbers. `tool()` makes one replica's tool `add`, whose undo writes the old rows back."""

    may_answer_early = True
    """If False, `settle` counts as a default, so that a success is undone only once."""

    def __init__(self, **parameters):
        self.cluster = MemoryCluster(parameters=Parameters(**parameters))
        self.rows = defaultdict(int)
        self.started, self.undone, self.ids = [], [], []
        self.undo_fails = lambda undo: False
        self.stack = AsyncExitStack()
        self._steps = 0

    def tool(self, **options):
        async def put_back(undo):
            if self.undo_fails(undo):
                raise ConnectionError("503")
            self.undone.append(undo.args["row"])
            self.rows[undo.args["row"]] = undo.before

        async def read(args):
            return self.rows[args["row"]]

        usual = {"undo": put_back, "timeout": 3, "settle": 5, "resource": lambda args: args["row"], "before": read}

        @fenced(**usual | {"key": None, "share_result": True, "deferred": self.may_answer_early} | options)
        async def add(row: str, amount: int = 1, takes: float = 0.1, lands: float | None = None) -> int:
            """With `lands`, the request times out, and its effect comes after this time."""
            self.started.append(row)
            self.ids.append(this_call().call_id)
            if lands is not None:
                asyncio.get_running_loop().call_later(lands, self._add, row, amount)
                raise TimeoutError
            await asyncio.sleep(takes)
            return self._add(row, amount)

        return add

    def _add(self, row, amount):
        self.rows[row] += amount
        return self.rows[row]

    async def open(self, *tools, **options):
        """A replica, until the end of the scene."""
        return await self.stack.enter_async_context(
            Fence.open(tools, connection=self.cluster.connect(), **{"tenant": None} | options)
        )

    async def replica(self, **options):
        add = self.tool(**options)
        return await self.open(add), add

    async def mortal(self, *tools, **options):
        """A replica, and a function that cuts it off from the log as a crash does."""
        connection = await self.stack.enter_async_context(self.cluster.connect())
        opened, never = asyncio.get_running_loop().create_future(), asyncio.Event()

        async def live():
            async with Fence.open(tools, connection=connection, **{"tenant": None} | options) as fence:
                opened.set_result(fence)
                await never.wait()

        async def end():
            for _ in range(100):
                life.cancel()
                if (await asyncio.wait([life], timeout=100))[0]:
                    return life.cancelled() or life.exception()
            raise AssertionError("the replica does not end")

        life = asyncio.create_task(live())
        self.stack.push_async_callback(end)
        return await opened, connection.close

    async def ask(self, fence, tool, *args, conversation="trip", step=None, **named):
        """Call a tool in a step, and return its answer or its NotDone."""
        self._steps += 1
        with fence.step(conversation, step=self._steps if step is None else step, tool_call_id="a"):
            try:
                return await tool(*args, **named)
            except NotDone as error:
                return error

    async def pass_hours(self, hours):
        """The log's time moves only with events, in each partition."""
        await asyncio.sleep(hours * 3600)
        async with self.cluster.connect() as connection:
            for number in range(40):
                with suppress(Exception):
                    await Planner(connection).resume(f"other/{number}")

    @property
    def changed(self):
        return {row: value for row, value in self.rows.items() if value}

    def states(self):
        return {record.call_id: state_of_record(record) for record in self.cluster.records()}

    def for_a_person(self):
        return [call_id for call_id, state in self.states().items() if state == "needs a person"]


def scene(test=None, **parameters):
    """Run a coroutine function as a test in virtual time. It gets a Shop, and the log is verified at its end."""
    if test is None:
        return lambda test: scene(test, **parameters)

    def played(**fixtures):
        async def play():
            shop = Shop(**parameters)
            async with shop.stack:
                await test(shop, **fixtures)
            assert shop.cluster.prove().holds
            assert not [one for one in shop.cluster.decisions() if one.decision.reason == "DOUBLE_COMPENSATION"]

        run(play())

    played.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    played.__dict__.update(test.__dict__)
    return played
