"""The context manager behind `fence.transaction`: a block whose calls are undone together if it fails.

The transaction itself runs on the fence's event loop (`calls.transactions`). This wrapper makes it the current call
site, and adds notes to the block's exception that say what was undone. If an earlier run already committed the
transaction, the block is a replay, and exiting it undoes nothing.
"""

import sys
from collections import Counter
from functools import partial
from types import FrameType, TracebackType

from epochfence.agents.event_loop_bridge import CoreHandle
from epochfence.agents.history.model_messages import FenceAwayError, given_up, no_effect
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.awaiters import running_future
from epochfence.agents.scope.block_coverage import Block, frame_of_block
from epochfence.agents.scope.host_warnings import STATE_THE_SCOPE, UndeclaredScope
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls import BusyError, Ended, NotUndone, OuterCallEndedError
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Failed
from epochfence.errors import UsageError
from epochfence.logger import Log
from epochfence.system.event_loops import running_loop

log = Log()

_MOST_NAMED = 10


class TransactionBlock:
    """A single-use context manager, sync or async. It may exit in a different thread or task than it entered.

    `call_id` is the transaction's id, set on entry.
    """

    def __init__(
        self, fence: FenceInterface, core: CoreHandle, name: str, timeout_ms: int, covers_reader: bool | None = None
    ) -> None:
        self._fence = fence
        self._core = core
        self._name = name
        self._label = f"the transaction {name}"
        self._transaction = core.calls.transaction(name, timeout_ms)
        self._opened: call_sites.OpenBlock | None = None
        self._covers_reader = covers_reader
        self._undeclared: UndeclaredScope | None = None
        self._error_at_start = id(sys.exception())
        self._is_used = False
        self._calls_outside: Counter[str] = Counter()
        self.call_id = ""

    async def __aenter__(self) -> "TransactionBlock":
        frame = self._frame_of_block(sys._getframe(1))
        around = call_sites.around_new_block()
        await self._core.do(partial(self._begin, around), self._label)
        return self._enter(around, frame)

    def __enter__(self) -> "TransactionBlock":
        frame = self._frame_of_block(sys._getframe(1))
        around = call_sites.around_new_block()
        self._core.wait_for(partial(self._begin, around), "fence.transaction")
        return self._enter(around, frame)

    def _frame_of_block(self, caller: FrameType) -> FrameType:
        if self._is_used:
            raise UsageError("a transaction is used once: call fence.transaction again")
        self._is_used = True
        return frame_of_block(caller, self._label, covers_reader=self._covers_reader)

    async def _begin(self, around: call_sites.CallSite | None) -> None:
        try:
            if around is None:
                ended = await self._transaction.begin(None, None)
            else:
                outer = None
                if around.outer_fence is self._fence:
                    outer = around.outer
                    self._transaction.enclosing = around.transaction
                step, occurrence = around.step.position_of_transaction(self._fence, self._name)
                ended = await self._transaction.begin(around.conversation(), outer, step, occurrence)
        except (BusyError, OuterCallEndedError) as error:
            raise no_effect(self._label, None, str(error)) from None
        if ended is not None:
            self._raise_unless_committed(ended)

    def _enter(self, around: call_sites.CallSite | None, frame: FrameType) -> "TransactionBlock":
        assert self._transaction.outer is not None
        self.call_id = self._transaction.outer.call_id
        self._transaction.future_of_block = running_future()
        site = call_sites.of_transaction(self._fence, self._transaction, around)
        holds_reader = self._covers_reader is True
        block = Block(frame, holds_reader=holds_reader, is_declared=holds_reader)
        self._opened = call_sites.OpenBlock(site, around, block)
        if block.generator is not None and self._covers_reader is None:
            self._undeclared = UndeclaredScope(self.call_id)
        self._core.calls_outside[self] = self._calls_outside
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._leave(error)
        if self._transaction.is_repeated:
            return
        try:
            ended, left = await self._core.do(partial(self._transaction.end, error), self._label)
        except FenceAwayError as away:
            self._tell_away(away, error)
        except BaseException as interruption:
            self._core.soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._tell(ended, left, error)

    def __exit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        self._leave(error)
        if self._transaction.is_repeated:
            return
        if error is not None and running_loop() is self._core.home.loop:
            # The garbage collector can close an abandoned generator on the fence's own loop, which must not block.
            self._transaction.abort(error)
            return
        try:
            ended, left = self._core.wait_for(partial(self._transaction.end, error), self._label)
        except FenceAwayError as away:
            self._tell_away(away, error)
        except BaseException as interruption:
            self._core.soon(partial(self._transaction.abort, interruption))
            raise
        else:
            self._tell(ended, left, error)

    def _leave(self, error: BaseException | None) -> None:
        assert self._opened is not None
        self._opened.close()
        if self._undeclared is not None:
            self._undeclared.is_open = False
        self._warn_if_context_was_dropped(self._opened.block)
        if error is None:
            self._warn_if_error_was_not_raised()
        # Break the reference cycle through the task's exception.
        self._transaction.future_of_block = None
        del self._core.calls_outside[self]
        if not self._transaction.is_repeated:
            return
        self._opened.block.has_ended_well = True
        if error is not None:
            error.add_note(f"An earlier run of {self._label} has ended well. Its calls stand, and were not undone.")

    def _warn_if_context_was_dropped(self, block: Block) -> None:
        if self._covers_reader is False or not block.has_outlived_its_task() or self._transaction.calls_with_effect:
            return
        log.warning(
            "a transaction has covered no call, and the task that opened it ended first. Other tasks were outside",
            transaction=self._name,
            what_to_do="open the transaction in the task that handles the request",
        )

    def _warn_if_error_was_not_raised(self) -> None:
        """Detect injectors, such as Dishka, that resume a generator normally although the request raised."""
        handled = sys.exception()
        if handled is not None and id(handled) != self._error_at_start:
            log.warning(
                "a transaction commits while an exception is being handled, because its block has not raised it",
                transaction=self._name,
                error=type(handled).__name__,
                what_to_do="in a provider of Dishka, write `if error := (yield): raise error`",
            )

    def _tell(self, ended: Ended, left: NotUndone | None, error: BaseException | None) -> None:
        if error is None:
            self._raise_unless_committed(ended)
            assert self._opened is not None
            self._opened.block.has_ended_well = True
            return
        error.add_note(self._note(ended, left))
        if self._undeclared is not None and self._undeclared.calls_of_reader:
            tools = _counted(self._undeclared.calls_of_reader)
            error.add_note(f"The calls of the generator's reader were not undone ({tools}): {STATE_THE_SCOPE}.")
        if self._calls_outside:
            tools = _counted(self._calls_outside)
            error.add_note(
                f"Meanwhile this process made calls outside of any step or transaction, which were not undone: {tools}."
                " Give a thread of the block its function as epochfence.agents.carry(function)."
            )

    def _note(self, ended: Ended, left: NotUndone | None) -> str:
        if isinstance(ended.outcome, Escalated):
            return f"A person has been asked to look at {self._label}: {'' if left is None else left.reason}"
        if left is not None:
            return f"The calls of {self._label} have been released. {left}"
        calls = [f"{tool} ({call_id})" for call_id, tool in self._transaction.calls_with_effect.items()]
        if not calls and isinstance(ended.outcome, Compensated):
            return f"No call of {self._label} had an effect to undo."
        are = "have been" if isinstance(ended.outcome, Compensated) else "are being"
        if len(calls) > _MOST_NAMED:
            calls[_MOST_NAMED:] = [f"and {len(calls) - _MOST_NAMED} more"]
        named = ""
        if calls:
            named = f" They are: {', '.join(calls)}."
        return f"The calls of {self._label} {are} undone.{named}"

    def _tell_away(self, away: FenceAwayError, error: BaseException | None) -> None:
        if error is None:
            raise away
        error.add_note(f"The calls of {self._label} are undone when the log answers again.")

    def _raise_unless_committed(self, ended: Ended) -> None:
        if isinstance(ended.outcome, Failed):
            raise no_effect(self._label, ended.outcome, "it did not begin")
        if not isinstance(ended.outcome, Committed):
            raise given_up(self._label, ended.outcome, AdviceInputs(can_undo=self._transaction.has_all_undos))


def _counted(calls: Counter[str]) -> str:
    return ", ".join(f"{count} of {tool}" for tool, count in calls.items())
