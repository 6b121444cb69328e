"""`CallSite`: what a call of a `@fenced` function inherits from the code around it.

Four constructs create a site, and they can nest:

    a model calls the tool plan_trip
      the fenced body of plan_trip executes
        with fence.transaction(...):           its calls are undone together
          with fence.step(...):                its calls keep their ids on a retry
            book_flight()

Each copies the enclosing site and overrides a few fields, so `book_flight` only needs the innermost.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from epochfence.agents.scope.block_coverage import BlockExtent
from epochfence.agents.scope.call_numbering import CallNumbering, short_hash
from epochfence.agents.scope.call_sites import CallIdentity
from epochfence.agents.scope.model_calls import RunningModelCall
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.calls.transactions import Transaction
from epochfence.errors import UsageError
from epochfence.protocol.conventions.request_metadata import (
    ModelCallRef,
    build_model_call_metadata,
    build_step_metadata,
)


class CallSite(NamedTuple):
    fence: FenceInterface
    numbering: CallNumbering  # supplies the ids of the calls made here
    conversation: Callable[[], str | None]

    # Set by a model's tool call.
    model_calls: tuple[RunningModelCall, ...] = ()  # outermost first. Each sub-agent adds one
    is_model_call: bool = False  # whether the innermost construct is a model's tool call

    # Set by a fenced tool or a transaction, which is the parent of the calls inside it.
    parent_execution: ToolExecution | None = None
    parent_fence: FenceInterface | None = None
    running_tool: ExecutionContext | None = None  # what `this_call()` returns
    tool_depth: int = 0  # how many of `model_calls` enclose `running_tool`
    salt: str = ""  # mixed into nested calls' ids if the parent was undone and runs again
    transaction: Transaction | None = None  # None if the parent is a tool

    blocks: "tuple[tuple[BlockExtent, CallSite | None], ...]" = ()
    """The steps and transactions entered in the current tool, outermost first, each with the site outside it."""

    # Set by a step.
    abort_callbacks: set[Callable[[], None]] | None = None  # one per open call, with `on_cancel="undo"`
    tool_call_id: str | None = None

    @property
    def exclusive_run(self) -> ExclusiveRun | None:
        """The enclosing agent run, if it must start no more calls once a newer run takes over its conversation."""
        is_inside_started_tool = self.tool_depth > 0  # such a tool may complete, with all its nested calls
        if not self.model_calls or is_inside_started_tool:
            return None
        return self.model_calls[0].call.exclusive_run

    def register_request(self, tool: str, *, is_direct: bool) -> dict[str, Any]:
        """Count a new request, and return the metadata to log with it, by which it is found in a chat history."""
        for model_call in self.model_calls:
            model_call.request_count += 1
        if self.model_calls:
            metadata = build_model_call_metadata(self.path, self.tool_depth, is_direct=is_direct)
            find_turn = self.model_calls[0].call.turn  # identifies the user message being answered
            turn = None if find_turn is None else find_turn()
            return metadata if turn is None else metadata | turn.to_fields(self.conversation() or "")
        if self.tool_call_id is not None and self.running_tool is None:
            return build_step_metadata(self.tool_call_id, tool)
        return {}

    def apply_salt(self, identity: CallIdentity) -> CallIdentity:
        """Give a call in a rerun parent a new id. It would otherwise be taken for a retry of the undone call."""
        return replace(identity, step=f"{identity.step} {self.salt}") if self.salt else identity

    @property
    def path(self) -> list[ModelCallRef]:
        """The enclosing model calls as they are logged, outermost first."""
        path = []
        for model_call in self.model_calls:
            hashed_call_id = ""
            with suppress(UsageError):  # the adapter cannot identify this call
                hashed_call_id = short_hash(model_call.call.identity().call_id)
            path.append(ModelCallRef(hashed_call_id, model_call.call.tool_call_id, model_call.call.name))
        return path
