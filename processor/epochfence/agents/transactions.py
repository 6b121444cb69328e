"""`fence.transaction`: a block whose calls are undone together."""

from contextvars import Token
from functools import partial
from types import TracebackType

from epochfence.agents import places
from epochfence.agents.core_access import Core
from epochfence.agents.declared import Door
from epochfence.agents.model_messages import FenceAwayError, given_up, no_effect
from epochfence.calls import BusyError, Ended, NotUndone, OuterCallEndedError
from epochfence.calls.transactions import Transaction
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Failed
from epochfence.errors import UsageError


class TransactionBlock:
    """Use it with `with` or `async with`, once. `call_id` is that of the transaction, after its start."""

    def __init__(self, fence: Door, core: Core, name: str, timeout_ms: int) -> None:
        self._fence, self._core, self._name, self._timeout_ms = fence, core, name, timeout_ms
        self._label = f"the transaction {name}"
        self._transaction: Transaction | None = None
        self._token: Token[places.Place | None] | None = None
        self.call_id = ""

    async def __aenter__(self) -> "TransactionBlock":
        return self._enter(await self._core.do(partial(self._begin, places.CURRENT.get()), self._label))

    def __enter__(self) -> "TransactionBlock":
        return self._enter(self._core.wait_for(partial(self._begin, places.CURRENT.get()), "fence.transaction"))

    async def _begin(self, place: places.Place | None) -> Transaction:
        if self._transaction is not None:
            raise UsageError("a transaction is used once: call fence.transaction again")
        self._transaction = transaction = self._core.calls.transaction(self._name, self._timeout_ms)
        outer = place.outer if place is not None and place.outer_fence is self._fence else None
        step, occurrence = ("", 0) if place is None else place.step.place_of_transaction(self._fence, self._name)
        try:
            ended = await transaction.begin(None if place is None else place.conversation(), outer, step, occurrence)
        except (BusyError, OuterCallEndedError) as error:
            raise no_effect(self._label, None, str(error)) from None
        if ended is not None:
            self._raise_unless_committed(ended)
        return transaction

    def _enter(self, transaction: Transaction) -> "TransactionBlock":
        run = transaction.outer
        assert run is not None
        conversation = places.current_conversation() or self._name
        place = places.of_outer_call(self._fence, run, "transaction", conversation, is_new_run=transaction.number > 0)
        self.call_id, self._token = run.call_id, places.CURRENT.set(place)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        transaction = self._leave(error)
        if transaction is not None:
            try:
                self._tell(*await self._core.do(partial(transaction.end, error), self._label), error)
            except FenceAwayError as away:
                self._tell_away(away, error)

    def __exit__(self, kind: object, error: BaseException | None, at: TracebackType | None) -> None:
        transaction = self._leave(error)
        if transaction is not None:
            try:
                self._tell(*self._core.wait_for(partial(transaction.end, error), self._label), error)
            except FenceAwayError as away:
                self._tell_away(away, error)

    def _leave(self, error: BaseException | None) -> Transaction | None:
        """Returns the transaction if it is still to be ended."""
        assert self._token is not None
        assert self._transaction is not None
        places.CURRENT.reset(self._token)
        if not self._transaction.is_repeated:
            return self._transaction
        if error is not None:
            error.add_note(f"An earlier run of {self._label} has ended well. Its calls stand, and were not undone.")
        return None

    def _tell(self, ended: Ended, left: NotUndone | None, error: BaseException | None) -> None:
        if error is None:
            self._raise_unless_committed(ended)
        elif isinstance(ended.outcome, Escalated):
            error.add_note(f"A person has been asked to look at {self._label}: {'' if left is None else left.reason}")
        elif left is not None:
            error.add_note(f"The calls of {self._label} have been released. {left}")
        else:
            are = "have been" if isinstance(ended.outcome, Compensated) else "are being"
            error.add_note(f"The calls of {self._label} {are} undone.")

    def _tell_away(self, away: FenceAwayError, error: BaseException | None) -> None:
        if error is None:
            raise away
        error.add_note(f"The calls of {self._label} are undone when the log answers again.")

    def _raise_unless_committed(self, ended: Ended) -> None:
        if isinstance(ended.outcome, Failed):
            raise no_effect(self._label, ended.outcome, "it did not begin")
        if not isinstance(ended.outcome, Committed):
            raise given_up(self._label, ended.outcome, has_undo=True)
