"""Warn about a tool whose aborted calls no compensator (the client that runs undo functions) would undo."""

import os
from typing import Protocol

from epochfence.clients.connections.interface import Connection
from epochfence.logger import Logger

log = Logger()


class _Compensator(Protocol):
    def undoes(self, decisions_topic_id: str, tool: str) -> bool: ...


running_compensators: set[_Compensator] = set()
os.register_at_fork(after_in_child=running_compensators.clear)


class MissingCompensatorCheck:
    """Warns once per tool that runs without a compensator, since any call may be aborted and need an undo.

    Only compensators in this process are visible.
    """

    def __init__(self, connection: Connection) -> None:
        self._decisions_topic_id = connection.decisions_topic_id
        self._checked_tools: set[str] = set()

    def warn_if_missing(self, tool: str) -> None:
        if tool in self._checked_tools:
            return
        self._checked_tools.add(tool)
        if not any(compensator.undoes(self._decisions_topic_id, tool) for compensator in running_compensators):
            log.warning(
                "no compensator in this process undoes this tool: a call that is given up waits for a person, unless "
                "another process undoes it",
                tool=tool,
                what_to_do=f"add {{{tool!r}: undo}} to a Compensator and start it first (`async with` or `with`), "
                "or set compensated_elsewhere=True",
            )
