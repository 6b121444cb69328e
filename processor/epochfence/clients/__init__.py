"""Low-level clients of the event log. See docs/clients/README.md.

- `Planner` opens tool calls and waits for their outcomes.
- `ToolGateway` runs tools for planners in other processes.
- `Compensator` undoes aborted calls.
- `Decisions` reads the processor's decisions, one per event.

All of them use a connection from `connect`:

    async with connect() as connection, Planner(connection) as planner:
        outcome = await planner.call("reserve", "seat 12")

Names are imported lazily. FenceGuard, FencedOffError and SqlJournal require the `sql` extra.
"""

from typing import TYPE_CHECKING

from epochfence.errors import require_posix
from epochfence.public import make_lazy_exports

require_posix()

if TYPE_CHECKING:
    from epochfence.clients import call_ids
    from epochfence.clients.bodies import NoBodyError
    from epochfence.clients.compensator import CompensationRun, Compensator, NotCompensated
    from epochfence.clients.connections.interface import Connection
    from epochfence.clients.connections.opening import connect
    from epochfence.clients.fence_guard import FencedOffError as FencedOffError
    from epochfence.clients.fence_guard import FenceGuard as FenceGuard
    from epochfence.clients.function_runner import NoEffect, ToolRun
    from epochfence.clients.gateway import ToolGateway
    from epochfence.clients.journal.file import FileJournal, MemoryJournal
    from epochfence.clients.journal.sql import SqlJournal as SqlJournal
    from epochfence.clients.outcomes import (
        CallOutcome,
        Cancelled,
        Committed,
        Compensated,
        Compensating,
        Escalated,
        Failed,
        Kept,
        KeptAnswer,
        Permit,
        UnderWay,
        Unknown,
    )
    from epochfence.clients.planner import Planner, Terms
    from epochfence.clients.reading.decision_filter import DecisionFilter
    from epochfence.clients.reading.decision_reader import Decisions
    from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError
    from epochfence.clients.token import FenceToken
    from epochfence.clients.tool_errors.classification import is_refusal
    from epochfence.clients.tool_errors.returned_errors import is_doubtful_result, is_error_result

__all__ = [
    "CallConflictError",
    "CallOutcome",
    "CallRefusedError",
    "Cancelled",
    "Committed",
    "Compensated",
    "Compensating",
    "CompensationRun",
    "Compensator",
    "Connection",
    "DecisionFilter",
    "Decisions",
    "Escalated",
    "Failed",
    "FenceToken",
    "FileJournal",
    "Kept",
    "KeptAnswer",
    "MemoryJournal",
    "NoBodyError",
    "NoEffect",
    "NoSuchCallError",
    "NotCompensated",
    "Permit",
    "Planner",
    "Terms",
    "ToolGateway",
    "ToolRun",
    "UnderWay",
    "Unknown",
    "call_ids",
    "connect",
    "is_doubtful_result",
    "is_error_result",
    "is_refusal",
]

_NAMES = {
    "bodies": "NoBodyError",
    "compensator": "CompensationRun Compensator NotCompensated",
    "connections.interface": "Connection",
    "connections.opening": "connect",
    "fence_guard": "FenceGuard FencedOffError",
    "gateway": "ToolGateway",
    "function_runner": "NoEffect ToolRun",
    "journal.file": "FileJournal MemoryJournal",
    "journal.sql": "SqlJournal",
    "outcomes": (
        "CallOutcome Cancelled Committed Compensated Compensating Escalated Failed Kept KeptAnswer Permit UnderWay "
        "Unknown"
    ),
    "planner": "Planner Terms",
    "reading.decision_filter": "DecisionFilter",
    "reading.decision_reader": "Decisions",
    "round_trip": "CallConflictError CallRefusedError NoSuchCallError",
    "token": "FenceToken",
    "tool_errors.classification": "is_refusal",
    "tool_errors.returned_errors": "is_doubtful_result is_error_result",
}

if not TYPE_CHECKING:
    __getattr__, __dir__ = make_lazy_exports(__name__, _NAMES)
