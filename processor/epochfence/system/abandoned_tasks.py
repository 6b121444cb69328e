"""Force tasks to stop, as a crash would, when a graceful shutdown times out.

A task that is cancelled once still cleans up: it waits for its thread, reports its outcome and releases its lease. An
*abandoned* task is cancelled again at every await. It must not write to the log, because its thread may still be
running.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

_CANCEL_INTERVAL_S = 0.01

_abandoned: "set[asyncio.Task[Any]]" = set()


def abandon(tasks: Iterable["asyncio.Task[Any]"]) -> None:
    """Keep cancelling these tasks of the running loop until they finish. Returns immediately."""
    for task in set(tasks) - _abandoned:
        _abandoned.add(task)
        task.add_done_callback(_abandoned.discard)
        _keep_cancelling(task)


def _keep_cancelling(task: "asyncio.Task[Any]") -> None:
    if task.cancel():
        task.get_loop().call_later(_CANCEL_INTERVAL_S, _keep_cancelling, task)


def is_abandoned() -> bool:
    return bool(_abandoned) and asyncio.current_task() in _abandoned


def inherit_abandonment(task: "asyncio.Task[Any]") -> None:
    if is_abandoned():
        abandon([task])


def raise_if_abandoned() -> None:
    if is_abandoned():
        raise asyncio.CancelledError
