"""Records the golden histories: `python -m tests.processor.replay.golden.record NAME` writes one that is not there yet.

A history that was recorded is never recorded again: what it holds is what a version of this program once decided, and
every later one must verify it. A new row, reason, schema or rules_version gets a history of its own.
"""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from epochfence.audit.archive import LogSource
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.export_source import ExportSource
from epochfence.audit.verification.verifier import prove
from epochfence.protocol.admission import Parameters
from epochfence.protocol.ledgers import build_ledger_request
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.generated_log import GeneratedArchive
from tests.support.logs.memory_archive import NAMES, MemoryArchive

HERE = Path(__file__).parent
EXPECTED = "expected.json"
TIMEOUTS = NAMES[1]


def _every_row() -> tuple[LogSource, RequestedRange]:
    """Hostile events: every row of the table, and every reason that a sender can be given."""
    return GeneratedArchive(10, 500), RequestedRange()


def _begins_later() -> tuple[LogSource, RequestedRange]:
    """The end of such a log, without its beginning."""
    return GeneratedArchive(3, 400), RequestedRange(from_offset=200)


def _incident() -> tuple[LogSource, RequestedRange]:
    """What honest participants say: a ghost write that is undone, a replay, a failed compensation, a clean-up.

    One call is forgotten.
    """
    archive = MemoryArchive(Parameters(retention_ms=300))

    def opened(call_id: str, **more: Any) -> int:
        archive.say(call(call_id=call_id, occurred_at_ms=archive.now_ms, **more))
        return archive.decisions()[-1].incarnation or 0

    archive.say(call(occurred_at_ms=archive.now_ms, labels={"order": "4711"}))
    archive.say(timeout(1))
    archive.say(compensation(2, execution_id="c"))
    archive.say(result(1, execution_id="r"))
    archive.say(timeout(2, Cause.OPERATOR))
    archive.say(compensation(3, execution_id="d"))
    number = opened("in time")
    archive.say(result(1, call_id="in time", incarnation=number))
    number = opened("replayed", policy=Policy.REPLAY, idempotency_key="planner's own")
    archive.say(timeout(1, call_id="replayed", incarnation=number))
    archive.say(result(2, call_id="replayed", incarnation=number))
    number = opened("cleaned up", orphans=Orphans.COMPENSATE)
    archive.say(timeout(1, call_id="cleaned up"))
    archive.say(compensation(2, call_id="cleaned up", incarnation=number))
    archive.say(result(1, call_id="cleaned up", incarnation=number, execution_id="late"))
    archive.say(compensation(3, call_id="cleaned up", incarnation=number, execution_id="again"))
    number = opened("escalated", max_epochs=2)
    archive.say(timeout(1, call_id="escalated"))
    archive.say(compensation(2, Outcome.FAILED, call_id="escalated", incarnation=number))
    for count in range(40):
        archive.say(result(1, call_id="nobody", execution_id=str(count)))
    number = opened("in time")
    archive.say(result(1, Outcome.FAILURE, call_id="in time", incarnation=number))
    return archive, RequestedRange()


def _repaired() -> tuple[LogSource, RequestedRange]:
    """A timeout that was deleted before it was decided, and given up by a repair."""
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say_undecided(timeout(1))
    archive.give_up(TIMEOUTS)
    archive.say(result(1))
    return archive, RequestedRange()


def _brought_up() -> tuple[LogSource, RequestedRange]:
    """A log that the first version wrote, and what this one wrote after it, at first under rules 1."""
    archive = MemoryArchive.continuing(ExportSource(HERE / "rules-1-incident"), Parameters(300, rules_version=1))
    number = {}
    for call_id, arguments in (("with arguments", b"seat 12"), ("without", None)):
        archive.say(call(call_id=call_id, arguments=arguments, occurred_at_ms=archive.now_ms))
        number[call_id] = archive.decisions()[-1].incarnation
        archive.say(timeout(1, call_id=call_id))
        archive.say(compensation(2, call_id=call_id, incarnation=number[call_id]))
    archive.restart(Parameters(retention_ms=300))
    for call_id, incarnation in number.items():
        archive.say(result(1, call_id=call_id, incarnation=incarnation))
        archive.say(timeout(2, Cause.OPERATOR, call_id=call_id))
    return archive, RequestedRange()


def _ledgers_after_an_upgrade() -> tuple[LogSource, RequestedRange]:
    """A log of version 0.2.0, and the same requests to a ledger under rules 2 and under rules 3."""
    archive = MemoryArchive.continuing(ExportSource(HERE / "rules-2-incident"), Parameters(300, rules_version=2))
    for _ in range(2):
        for action, body in (("append", b"first"), ("append", b"second"), ("close", None), ("append", b"late")):
            archive.say(build_ledger_request("", "trip-7", action, body, None, 0, "planner", archive.now_ms))
        archive.restart(Parameters(retention_ms=300))
    return archive, RequestedRange()


def _kept_after_an_upgrade() -> tuple[LogSource, RequestedRange]:
    """An older log, in which a late success is kept, and another one passes its undo, under rules 3 and 4."""
    archive = MemoryArchive.continuing(ExportSource(HERE / "rules-2-incident"), Parameters(300, rules_version=3))
    for call_id in ("kept under rules 3", "kept under rules 4"):
        archive.say(call(call_id=call_id, occurred_at_ms=archive.now_ms))
        token = {"call_id": call_id, "incarnation": archive.decisions()[-1].incarnation}
        archive.say(timeout(1, call_id=call_id), result(1, **token))
        archive.say(compensation(2, **token))
        archive.say(result(1, execution_id="second", **token))
        archive.say(replace(timeout(2, Cause.OPERATOR, call_id=call_id), event_id="keeping/1"))
        archive.say(compensation(3, execution_id="kept", **token))
        archive.restart(Parameters(retention_ms=300))
    return archive, RequestedRange()


HISTORIES: dict[str, Callable[[], tuple[LogSource, RequestedRange]]] = {
    "rules-2-every-row": _every_row,
    "rules-2-begins-later": _begins_later,
    "rules-2-incident": _incident,
    "rules-2-repaired": _repaired,
    "rules-2-brought-up": _brought_up,
    "rules-3-ledgers": lambda: (GeneratedArchive(1, 400, ledgers=True), RequestedRange()),
    "rules-3-begins-later": lambda: (GeneratedArchive(2, 300, ledgers=True), RequestedRange(from_offset=200)),
    "rules-3-brought-up": _ledgers_after_an_upgrade,
    "rules-4-brought-up": _kept_after_an_upgrade,
    "rules-4-every-row": _every_row,
}


def record(name: str) -> None:
    """Write one, and what its proof says."""
    archive, asked = HISTORIES[name]()
    export(archive, HERE / name, asked)
    (HERE / name / EXPECTED).write_text(json.dumps(prove(ExportSource(HERE / name)).to_json(), indent=1) + "\n")


if __name__ == "__main__":
    for wanted in sys.argv[1:]:
        record(wanted)
