"""One process of the agent: a fence around its own copies of the plan's tools."""

import asyncio
from collections import Counter
from functools import partial

import httpx

from epochfence.agents import NotDone, fenced, is_error_result, this_call
from tests.support.black_box.hardships import ACCEPTED
from tests.support.black_box.plan import MAX_TIMEOUT_S, SETTLE_S, TIMEOUT_S
from tests.support.replicas.machines import outside

_SLACK_S = 0.3
"""A tool's timeout begins a few requests to the log before its function does."""


class DeclinedError(Exception):
    """The backend has rejected this request."""


class Replica:
    """`outers` gets, for the call_id of each inner call, those of the calls that have got its outcome."""

    def __init__(self, machine, plan, backend, outers, on_call):
        self.machine = machine
        self.fence = None
        self.futile_tries = Counter()
        """By inner call: the tries that have failed because it was given up."""
        self._plan = plan
        self._backend = backend
        self._outers = outers
        self._on_call = on_call
        self.tools = [self._tool(number, options) for number, options in enumerate(plan.tools)]

    async def call(self, job):
        """The job's record, or None for a declared refusal. Raises NotDone."""
        try:
            answer = await self.tools[self._plan.jobs[job].tool](job)
        except DeclinedError:
            return None
        assert "declined" in answer or "job" in answer, f"an error passed as a success: {answer}"
        return None if "declined" in answer else answer

    def _row(self, job):
        tool, row, *_ = self._plan.jobs[job]
        return f"row {row}" if self._plan.tools[tool].resource else "table"

    async def _send(self, method, *args, **named):
        return await self.machine.request(method.__name__, partial(method, *args, **named))

    async def _catch(self, request):
        try:
            return await request
        except httpx.HTTPError as error:
            if not self._plan.returns_errors:
                raise
            return {"error": str(error)} if self._plan.seed % 2 else f"Error: {error}"

    def _tool(self, number, options):
        async def tool(job: int) -> dict | str:
            return await self._catch(self._work(job, options))

        async def undo(call):
            self._on_call.note_start("undo", call.run.call_id)
            lands_by_s = asyncio.get_running_loop().time() + TIMEOUT_S + SETTLE_S - 0.01
            stalls_first = self._plan.has_operator and options.resource and not self._backend.has(call.run.call_id)
            if stalls_first:
                if call.run.call_id in self._on_call.open_calls():
                    outside(self._on_call.resolve(call.run.call_id))
                await self._backend.stall()  # the operator says "done" now, and the next call must still wait
            row = self._row(call.args["job"])
            selector = {"job": call.args["job"]} if self._plan.undoes_by_job else {"key": call.key}
            result = await self._catch(self._send(self._backend.undo, row, selector, call.before, lands_by_s))
            if self._plan.has_operator and not stalls_first:
                await self._backend.stall()  # after the write: an operator's "keep" cannot stop a request on its way
            return result

        async def lookup(call):
            return await self._catch(self._send(self._backend.search, call.key))

        async def before(args):
            return await self._send(self._backend.read, self._row(args["job"]))

        tool.__name__ = tool.__qualname__ = f"tool{number}"
        return fenced(
            timeout=TIMEOUT_S,
            settle=SETTLE_S,
            deferred=ACCEPTED in self._plan.hardships,
            max_attempts=self._plan.max_attempts,
            in_doubt=options.in_doubt,
            idempotent=options.idempotent,
            undo=undo if options.undo else None,
            key=(lambda args: args["job"]) if options.key else None,
            share_result=True,
            lookup=lookup if options.lookup else None,
            max_timeout=MAX_TIMEOUT_S if options.max_timeout else None,
            resource=(lambda args: self._row(args["job"])) if options.resource else None,
            before=before if options.resource == "before" else None,
            no_effect=DeclinedError if options.refusal == "no_effect" else (),
            refused=(lambda answer: "declined" in answer) if options.refusal == "refused" else None,
            failed=is_error_result if self._plan.returns_errors else None,
            allow_resend=self._plan.allows_resend and options.in_doubt == "finish",
        )(tool)

    async def _work(self, job, options):
        call = this_call()
        self._on_call.note_start("tool", call.call_id)
        loop = asyncio.get_running_loop()
        lands_by_s = loop.time() + TIMEOUT_S + SETTLE_S - _SLACK_S
        inner = await self._inner_calls(self._plan.jobs[job], call.call_id)
        if loop.time() > lands_by_s:
            raise TimeoutError  # a later request would be outside of the promise
        record = {"job": job, "call": call.call_id, "key": call.idempotency_key, "inner": inner}
        heartbeat = loop.call_later(TIMEOUT_S - 1, call.heartbeat)
        try:
            return await self._send(
                self._backend.create,
                self._row(job),
                record,
                honours_key=options.idempotent,
                lands_by_s=lands_by_s,
                reads_back=self._plan.reads_back and not options.refusal,
            )
        except httpx.HTTPStatusError as error:
            if options.refusal == "refused":
                return {"declined": True}
            if options.refusal == "no_effect":
                raise DeclinedError from error
            raise
        finally:
            heartbeat.cancel()

    async def _inner_calls(self, job, outer):
        if job.inner is None:
            return []
        try:
            record = await self.call(job.inner)
        except NotDone as error:
            if error.outcome is not None:
                self._outers[error.outcome.call_id].add(outer)
                self.futile_tries[error.outcome.call_id] += not job.catches and not error.is_under_way
            if not job.catches:
                raise
            return []
        if record is None:
            return []
        self._outers[record["call"]].add(outer)
        return [record["call"]]
