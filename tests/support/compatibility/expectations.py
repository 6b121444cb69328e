"""What a row's caller is owed. It follows from the fault, the tools' options and what the program says of itself."""

from collections.abc import Set

from tests.support.compatibility.app import Program
from tests.support.compatibility.judge import Expected
from tests.support.compatibility.shop import AFTER_WRITE_FAULTS

MAX_HEALTHY_WAIT_S = 10
"""The slowest program polls a job for 6 s."""


def expect(program: Program, options: Set[str], in_doubt: str, fault: str) -> Expected:
    """`options` names the options of `@fenced` that the program's tools set."""
    return Expected(
        needs_order=_can_complete(options, in_doubt, fault),
        needs_result=fault in program.recovers_from,
        needs_own_error=fault in program.raises_on,
        allows_own_error="no_effect" in options,
        allows_alert=fault in program.alerts_on,
        max_wait_s=MAX_HEALTHY_WAIT_S if fault == "none" else float("inf"),
    )


def _can_complete(options: Set[str], in_doubt: str, fault: str) -> bool:
    """Whether the fence has the means to get the order stored and confirmed."""
    if fault == "none":
        return True
    if "lookup" in options and fault in AFTER_WRITE_FAULTS:
        return True
    if in_doubt == "undo" or fault == "422":
        return False
    if fault == "answer_late":
        return True
    if "no_effect" in options and fault == "connection_refused":  # a declared refusal ends the call
        return False
    return "idempotent" in options or "lookup" in options
