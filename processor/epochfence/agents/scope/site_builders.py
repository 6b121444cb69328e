"""Create the `CallSite` for a `fence.step` block, a model's tool call, a tool's body or a transaction.

A site holds what the `@fenced` calls inside such a construct inherit: their conversation, their parent call, and a
`CallNumbering`, which derives their ids from the construct's own identity. A retry thus gets the same ids, and finds
its results in the log. If a parent call was undone and executes again, its nested calls must execute again too, so the
site's `salt` changes their ids.
"""

import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from epochfence.agents.scope.block_coverage import BlockExtent, find_block_frame
from epochfence.agents.scope.call_numbering import CallNumbering, short_hash
from epochfence.agents.scope.call_sites import CallIdentity, ModelCall
from epochfence.agents.scope.current_site import (
    OpenBlock,
    get_parent_site,
)
from epochfence.agents.scope.model_calls import RunningModelCall
from epochfence.agents.scope.site import CallSite
from epochfence.agents.tool_options import FenceInterface
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.calls.transactions import Transaction
from epochfence.errors import UsageError


@contextmanager
def enter_step(
    fence: FenceInterface, identity: CallIdentity, *, deduplicate: bool, undo_if_cancelled: bool = False
) -> Iterator[None]:
    """Implement `fence.step`."""
    parent_site = get_parent_site()
    salted_identity = identity if parent_site is None else parent_site.apply_salt(identity)
    numbering = CallNumbering(lambda: salted_identity, deduplicate=deduplicate)
    site = _derive_site(parent_site, fence, numbering, lambda: identity.scope, tool_call_id=str(identity.tool_call_id))
    abort_callbacks: set[Callable[[], None]] = set()
    if undo_if_cancelled:
        site = site._replace(abort_callbacks=abort_callbacks)
    # If the step is in a generator, the code that iterates it also counts as inside.
    extent = BlockExtent(find_block_frame(sys._getframe(), "the step"), covers_consumer=True)
    open_block = OpenBlock(site, parent_site, extent)
    try:
        yield
    except (CancelledError, KeyboardInterrupt):
        # The cancellation does not reach calls in other tasks and threads, so abort them here.
        for abort in list(abort_callbacks):
            abort()
        raise
    finally:
        open_block.close()


def create_model_call_site(fence: FenceInterface, call: ModelCall) -> CallSite:
    """Create the site for a model's tool call. Sub-agents inherit the outermost call's conversation."""
    parent_site = get_parent_site()
    parent_calls = () if parent_site is None else parent_site.model_calls

    def conversation() -> str | None:
        with suppress(UsageError):
            return call.identity().scope if call.conversation is None else call.conversation()
        return None

    def nested_identity() -> CallIdentity:
        # The requested tool uses `call.identity` itself. Other fenced functions called here need different ids.
        identity = call.identity() if parent_site is None else parent_site.apply_salt(call.identity())
        return CallIdentity(identity.call_id, "beside", "inside")  # arbitrary words, but hashed into logged call_ids

    get_conversation = parent_site.conversation if parent_site is not None and parent_calls else conversation
    numbering = CallNumbering(nested_identity, deduplicate=False)
    calls = (*parent_calls, RunningModelCall(call))
    site = _derive_site(
        parent_site, fence, numbering, get_conversation, model_calls=calls, is_model_call=True, blocks=()
    )
    if parent_calls:
        parent_calls[-1].sub_agent_sites.add(site.path[-1].site_id)
    return site


def create_tool_site(
    fence: FenceInterface, call: ExecutionContext, name: str, parent_site: CallSite | None, *, is_rerun: bool
) -> CallSite:
    """Create the site for a fenced tool's body. `is_rerun`: an earlier execution made the same nested calls."""
    conversation = None if parent_site is None else parent_site.conversation()
    site = _create_site_under_call(fence, call.run, name, conversation, parent_site, is_rerun=is_rerun)
    return site._replace(running_tool=call, tool_depth=len(site.model_calls), transaction=None, blocks=())


def create_transaction_site(fence: FenceInterface, transaction: Transaction, parent_site: CallSite | None) -> CallSite:
    execution = transaction.outer  # a transaction is logged as a call too
    assert execution is not None
    conversation = (None if parent_site is None else parent_site.conversation()) or transaction.name
    is_rerun = transaction.number > 0  # an earlier transaction with this name was undone
    site = _create_site_under_call(fence, execution, "transaction", conversation, parent_site, is_rerun=is_rerun)
    return site._replace(transaction=transaction)


def _create_site_under_call(
    fence: FenceInterface,
    execution: ToolExecution,
    name: str,
    conversation: str | None,
    parent_site: CallSite | None,
    *,
    is_rerun: bool,
) -> CallSite:
    # A tool that pauses for user input resumes as a new call. `lineage` is the original call, so nested ids are stable.
    numbering = CallNumbering(lambda: CallIdentity(execution.lineage.call_id, name, "inside"), deduplicate=False)
    site = _derive_site(
        parent_site, fence, numbering, lambda: conversation, parent_execution=execution, parent_fence=fence
    )
    return site._replace(salt=short_hash(str(execution.lineage))) if is_rerun else site


def _derive_site(
    parent_site: CallSite | None,
    fence: FenceInterface,
    numbering: CallNumbering,
    conversation: Callable[[], str | None],
    **overrides: Any,
) -> CallSite:
    if parent_site is None:
        return CallSite(fence, numbering, conversation, **overrides)
    overrides.setdefault("is_model_call", False)
    return parent_site._replace(fence=fence, numbering=numbering, conversation=conversation, **overrides)
