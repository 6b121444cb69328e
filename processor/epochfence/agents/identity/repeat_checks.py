"""Tell the developer when a call is deduplicated although it may have been meant to execute.

Within one `fence.step` block, a second identical call gets the first one's result. So does a call with the same `key=`
value as an earlier one, even if its other arguments differ.
"""

import sys
import warnings

from epochfence.agents.history.model_messages import KeyConflictWarning, RepeatedCallWarning
from epochfence.agents.identity.instance_tags import get_identifying_attributes, is_digest_tag
from epochfence.agents.scope.call_numbering import CallNumbering
from epochfence.agents.tool_options import UNSET
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.stored_arguments import INSTANCE_KEY
from epochfence.calls.key_conflicts import KeyConflict
from epochfence.errors import UsageError


def get_call_fingerprint(arguments: CallArguments) -> str:
    return f"{arguments.tool.name} {arguments.fingerprint}"


def check_repeat_in_step(arguments: CallArguments, fingerprint: str, numbering: CallNumbering) -> None:
    if numbering.deduplicate and arguments.instance is not UNSET:  # a method call; `instance` is its `self`
        first_instance = numbering.instance_by_fingerprint.setdefault(fingerprint, arguments.instance)
        _require_same_instance(arguments, first_instance)
    if fingerprint in numbering.returned_fingerprints:
        warnings.warn(
            f"{arguments.tool.name} was called a second time with equal arguments in one step. It gets the first "
            'result, and does not run. Write fence.step(…, repeats="new") if each call is meant to run',
            RepeatedCallWarning,
            stacklevel=_find_user_stacklevel(),
        )


def _require_same_instance(arguments: CallArguments, first: object) -> None:
    """Raise UsageError if `bob.charge(5)` may be mistaken for a repeat of `alice.charge(5)`, and so never run."""
    if first is arguments.instance:
        return
    # The log identifies `self` by its id. An object without one is logged as a digest, which two objects may share.
    has_no_id = is_digest_tag(arguments.stored.digests.get(INSTANCE_KEY))
    may_differ = has_no_id or get_identifying_attributes(first) != get_identifying_attributes(arguments.instance)
    if may_differ and (first == arguments.instance) is not True:
        raise UsageError("another object made an identical call in this step. Give each object a unique attribute `id`")


def warn_key_conflict(tool: str, conflict: KeyConflict) -> None:
    """Warn that the caller gets the outcome of an earlier call with the same key but different arguments."""
    conflict.log_warning(tool)
    text = f"{tool}: {conflict} The earlier call is {conflict.call_id}"
    warnings.warn(text, KeyConflictWarning, stacklevel=_find_user_stacklevel())


def _find_user_stacklevel() -> int:
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("epochfence."):
        frame = frame.f_back
        level += 1
    return level
