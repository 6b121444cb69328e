"""Ends tasks as a crash would, when a close has run out of time.

A cancelled task still cleans up: it waits for its thread, reports its outcome and releases its lease. An *abandoned*
task is cancelled at every wait, and must not write to the log, because its thread may still be at work.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

_CANCEL_EVERY_S = 0.01

_abandoned: "set[asyncio.Task[Any]]" = set()


def abandon(tasks: Iterable["asyncio.Task[Any]"]) -> None:
    """Cancel these tasks of the running loop until they have ended. This does not wait."""
    for task in set(tasks) - _abandoned:
        _abandoned.add(task)
        task.add_done_callback(_abandoned.discard)
        _keep_cancelling(task)


def _keep_cancelling(task: "asyncio.Task[Any]") -> None:
    if task.cancel():
        task.get_loop().call_later(_CANCEL_EVERY_S, _keep_cancelling, task)


def is_abandoned() -> bool:
    """Whether the running task is abandoned."""
    return bool(_abandoned) and asyncio.current_task() in _abandoned


def inherit_abandonment(task: "asyncio.Task[Any]") -> None:
    """Abandon a new task if the task that has started it is abandoned."""
    if is_abandoned():
        abandon([task])


def stop_if_abandoned() -> None:
    """Raise CancelledError in an abandoned task."""
    if is_abandoned():
        raise asyncio.CancelledError
