"""The table for a duplicate of a call whose outcome its caller never received. The library and the proxy both use it.

    original    certainly a retry    possibly deliberate
    RUNNING     WAIT for its result  REJECT
    SUCCEEDED   REPLAY its result    REJECT
    FAILED      RUN                  RUN
    UNKNOWN     both: RUN if a repeat is safe, otherwise REJECT

Each finds the original in a ledger of its own. `duplicate_calls.py` searches a conversation, which records what the
model was told, so its duplicate is always a retry. The MCP proxy knows only the client's account, and cannot be sure.
"""

from enum import Enum, auto


class EffectStatus(Enum):
    """What is known about the effect of a call."""

    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()  # it had no effect, or was rolled back
    UNKNOWN = auto()


class DuplicateAction(Enum):
    RUN = auto()  # the only action that starts the tool as a new call
    REPLAY = auto()
    WAIT = auto()
    REJECT = auto()  # the caller is told about the original instead


def choose_duplicate_action(original: EffectStatus, *, is_retry: bool, is_repeat_safe: bool) -> DuplicateAction:
    if original is EffectStatus.FAILED:
        return DuplicateAction.RUN
    if original is EffectStatus.UNKNOWN:
        return DuplicateAction.RUN if is_repeat_safe else DuplicateAction.REJECT
    if not is_retry:
        return DuplicateAction.REJECT
    return DuplicateAction.REPLAY if original is EffectStatus.SUCCEEDED else DuplicateAction.WAIT
