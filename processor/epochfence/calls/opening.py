"""One attempt of a request to open a run of its call, and the following of that run to its end.

A call has one *run* after another, each with a call_id of its own. A further run begins only if the earlier ones had no
effect. Of all requests for a run, only one has the right to start its tool. The others wait for its end.
"""

import asyncio
from functools import partial

from epochfence.calls import single_try
from epochfence.calls.before_start import Entering
from epochfence.calls.call_log import Opened, Standing, is_over, known, ref_of
from epochfence.calls.finishing.caller import Caller
from epochfence.calls.finishing.ledger import START_DELAY_MS, TriesLedger, first_try
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.identity import Identity
from epochfence.calls.request import Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.runs import Happened, Lineage, Run
from epochfence.calls.steps import Outcome
from epochfence.calls.unfinished import target_of
from epochfence.clients import spans
from epochfence.clients.call_run import CallRun
from epochfence.clients.call_state import CallHistory, opening_id
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Permit
from epochfence.clients.round_trip import CallConflictError, question
from epochfence.protocol.conventions.finishing import FinishLabel, is_finishing
from epochfence.protocol.conventions.ledgers import as_label
from epochfence.protocol.conventions.relations import CLAIMS, CONVERSATION, FINISH, KEY, KEY_RUN, LINEAGE, OUTER
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy


class Opening:
    """The run `number` of the call `identity`. `lineage`: the earlier run whose inner calls it takes over.

    Call `open` unless the run is known to exist, then `prepare_to_follow`, `follow` and `close`.
    """

    def __init__(
        self,
        services: Services,
        request: Request,
        entering: Entering,
        identity: Identity,
        number: int,
        lineage: Lineage | None,
    ) -> None:
        self._services = services
        self._calls = services.calls
        self._request = request
        self._entering = entering
        self._identity = identity
        self._number = number
        self._lineage = lineage
        self._followed: str | None = None
        self._history: CallHistory | None = None
        self._call_run: CallRun | None = None
        self.has_equal_bytes = False
        """Whether the log has confirmed that the run has this request's tool and arguments."""
        self.run: Run | None = None
        """Set if this request has the right to start the tool."""
        self.caller: Caller | None = None
        """Set if the run is a finishing call that has not ended."""

    def close(self) -> None:
        """Stop following the run."""
        if self._history is not None:
            self._history.close()
        if self._followed is not None:
            self._services.unfinished.leave(self._followed)
        self._history = None
        self._followed = None

    def _watch(self, call_id: str) -> CallHistory:
        """Begin to watch the decisions about a run, and keep the run among the unfinished calls until `close`."""
        self._services.unfinished.follow(call_id)
        self._followed = call_id
        self._history = CallHistory(self._calls.connection, call_id)
        return self._history

    # ---- open -------------------------------------------------------------------------------------------------------

    async def open(self, call_id: str, free: list[Free]) -> Standing:
        """Send the ToolCall, and start the tool if this request has the right to. Returns the state of the run.

        `free` are the call's resources, as they were when the request found them free.
        """
        services, request, calls = self._services, self._request, self._calls
        if request.last_arguments is not None:
            request.arguments = await request.last_arguments()
        history = self._watch(call_id)
        self._call_run = CallRun(calls.connection, history, calls.source, calls.answer_timeout_ms, services.running)
        run = Run(request.tool, call_id, request.outer, services.record_heartbeat)
        self._entering.send_entries(call_id)
        tool_call = self._tool_call(call_id)
        sent_s = asyncio.get_running_loop().time()
        try:
            state = await self._send(self._call_run, tool_call, run, free)
        except CallConflictError as error:
            if error.standing is None:
                raise
            return known(error.standing)
        self.has_equal_bytes = True
        if not self._call_run.has_started:
            return state

        assert isinstance(state, Permit), "only an open call starts"
        self.run = run
        self._begin(run, state)
        services.unfinished.runs[call_id] = run
        if request.outer is not None:
            request.outer.inner.append(call_id)
        if request.tool.finishes:
            delay_ms = (asyncio.get_running_loop().time() - sent_s) * 1000
            self.caller = self._new_caller(state, tool_call, run, history)
            self.caller.begin_first_try(free, is_delayed=delay_ms > START_DELAY_MS or not state.opened_here)
        return state

    async def _send(self, call_run: CallRun, tool_call: ToolCall, run: Run, free: list[Free]) -> Standing:
        """Send the ToolCall, and return the call's state.

        A tool that is undone in doubt starts here if this request has the right to start it. An idempotent tool without
        resources also starts if another process has opened the call. A finishing call is started by `open`.
        """
        services, request = self._services, self._request
        if request.tool.finishes:
            return known(await call_run.open(tool_call, None, idempotent=False))
        function = partial(single_try.run_tool, services, request, self._entering, run, free)
        starts_again = request.tool.idempotent and not request.resources and run.call_id not in services.unfinished.runs
        state = known(await call_run.open(tool_call, function, idempotent=starts_again))
        run.is_second_start = starts_again and isinstance(state, Permit) and not state.opened_here
        return state

    def _begin(self, run: Run, state: Opened) -> None:
        """Start the timeout of a run that is open now, and give it its resources and the owner of its inner calls."""
        run.opened(state.incarnation, self._lineage)
        run.resources = frozenset(self._request.resources)
        run.is_later_run = run.lineage.call_id != self._identity.first_id

    def _tool_call(self, call_id: str) -> ToolCall:
        """The event that opens this run of the call."""
        tool = self._request.tool
        return ToolCall(
            event_id=opening_id(self._calls.answer_timeout_ms, finishes=tool.finishes),
            call_id=call_id,
            tool=tool.name,
            arguments=self._request.arguments,
            # Without the incarnation, the key stays the same after the log has forgotten the call.
            idempotency_key=call_id if self._identity.is_key else "",
            timeout_ms=tool.timeout_in_log_ms,
            policy=Policy.COMPENSATE,
            orphans=Orphans.COMPENSATE,
            max_epochs=tool.max_epochs,
            runner=self._calls.source,
            source=self._calls.source,
            occurred_at_ms=self._calls.connection.now_ms(),
            labels=self._labels(),
        )

    def _labels(self) -> dict[str, str]:
        """The user's labels, and those by which an undo or an audit learns the conversation, outer call and key."""
        request = self._request
        labels = {**request.labels, **spans.labels()}
        if request.conversation is not None:
            labels[CONVERSATION] = as_label(request.conversation)
        if request.outer is not None:
            labels[OUTER] = request.outer.lineage.call_id
        if request.resources:
            labels[CLAIMS] = str(len(request.resources))
        if self._lineage is not None:
            labels[LINEAGE] = as_label(str(self._lineage))
        if self._identity.is_key:
            labels[KEY] = self._identity.first_id
            labels[KEY_RUN] = str(self._number)
        if request.tool.finishes:
            labels[FINISH] = (FinishLabel.NO_UNDO if request.tool.undo is None else FinishLabel.UNDO).value
        return labels

    # ---- follow -----------------------------------------------------------------------------------------------------

    async def prepare_to_follow(self, state: Standing) -> None:
        """If another request has opened the run as a finishing call that has not ended, set `caller` to wait for it.

        The labels of the stored ToolCall say whether it is a finishing call, because the tool may have changed since.
        """
        if self.run is not None:
            return
        self.close()
        if isinstance(state, Cancelled | Committed | Failed) or is_over(state):
            return
        tool_call = await self._calls.tool_call(state.call_id, state.incarnation)
        if is_finishing(tool_call.labels):
            run = Run(self._request.tool, state.call_id, self._request.outer, self._services.record_heartbeat)
            self._begin(run, state)
            self.caller = self._new_caller(state, tool_call, run, self._watch(state.call_id))

    def _new_caller(self, state: Opened, tool_call: ToolCall, run: Run, history: CallHistory) -> Caller:
        """Make the object that waits for a finishing call, and tries its tool again if that is due.

        The time of the first try counts from the call's opening, or from now if this process has not read the opening
        yet.
        """
        tool = self._request.tool
        unfinished = self._services.unfinished.calls.get(state.call_id)
        opened_ms = self._calls.now_ms() if unfinished is None or unfinished.opened_ms is None else unfinished.opened_ms
        timeout_ms, _ = tool.timeouts_of(tool_call.timeout_ms)
        ledger = TriesLedger(self._calls, ref_of(state), first_try(opened_ms, timeout_ms))
        call = OpenedCall(self._calls, tool, ref_of(state), ledger, CLAIMS in tool_call.labels)
        return Caller(self._services, self._request, self._entering, call, tool_call, run, history)

    async def follow(self, state: Standing) -> Outcome:
        """Return the end of the run, which has `state` now."""
        if self.caller is not None:
            outcome = await self._follow_finishing_call(self.caller, state)
        elif not isinstance(state, Permit):
            return state
        elif self.run is None:
            return await single_try.follow_other_request(self._services, self._request, state)
        else:
            outcome = await self._follow_single_try(self.run, state)
        if isinstance(outcome, Committed) and self._request.resources:
            self._services.resources.note_success(outcome)
        return outcome

    async def _follow_finishing_call(self, caller: Caller, state: Standing) -> Outcome:
        """Wait for a finishing call, and note its success for the conversation's equal calls."""
        assert self._history is not None, "a caller watches its call"
        if self.run is None:  # the state is older than the watch
            await caller.close_if_it_stands_for_another()
            asked = question(state.call_id, self._calls.source, self._calls.connection.now_ms())
            state = known(await self._history.ask(asked, self._calls.answer_timeout_ms))
        outcome = await caller.wait(state)
        if isinstance(outcome, Committed) and self._request.conversation is not None:
            self._services.equal_calls.note_success(self._request.conversation, outcome)
        return outcome

    async def _follow_single_try(self, run: Run, permit: Permit) -> Outcome:
        """Wait until the call commits or is given up. After a giving up, equal calls must wait for its undo."""
        assert self._call_run is not None, "the run was opened"
        unfinished = self._services.unfinished
        outcome = None
        try:
            outcome = known(await self._call_run.to_the_end(permit, lambda: run.deadline_s))
        finally:
            if isinstance(outcome, Committed | Failed):
                unfinished.runs.pop(run.call_id, None)
            else:
                run.meets(Happened.GIVEN_UP)
                unfinished.note_target(run.call_id, target_of(run.tool, self._request.arguments))
        assert not isinstance(outcome, Permit), "the run has ended"
        return outcome
