"""What late requests leave in `decisions`, and which of it counts (protocol, *The seal*)."""

from collections.abc import Iterator
from typing import Any

from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.seal import Seal, SealHead
from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.support.logs import builders
from tests.vectors.recorder import Recorder, said

_OPENED: list[Event] = [builders.call(call_id="7")]
_TORN: list[Event] = [
    builders.result(1, call_id="7", incarnation=0),
    builders.call(call_id="8"),
    builders.timeout(1, call_id="8"),
]
_LATER: list[Event] = [builders.compensation(2, call_id="8", incarnation=1)]

Runs = list[list[bytes]]
"""The values of a log's transactions."""


def _decided(*transactions: list[Event], rules_version: int = 2) -> Runs:
    recorder = Recorder("", "", Parameters(rules_version=rules_version))
    for events in transactions:
        recorder.together(*map(said, events))
    return [
        [bytes.fromhex(record["decision_value"]) for record in transaction["records"]]
        for transaction in recorder.transactions
    ]


def all_seals() -> Iterator[dict[str, Any]]:
    """One line each."""
    first, torn, later = _decided(_OPENED, _TORN, _LATER)
    # Decided again, the same inputs fall into other transactions.
    _, again, rest, last = _decided(_OPENED, _TORN[:2], _TORN[2:], _LATER)
    yield _line("sound", "A transaction becomes visible whole.", first, torn, later)
    yield _line("late_commit", "Of a transaction its beginning is visible.", first, torn[:2], again, rest)
    yield _line("two_late_commits", "The same happens twice.", first, torn[:1], torn[:2], again, rest)
    yield _line("not_decided_again_yet", "Nobody may act on the last two.", first, torn[:2])
    yield _line(
        "late_abort", "A transaction lacks its beginning, and has its checkpoint.", first, torn[1:], again, rest
    )
    (whole,) = _decided(_OPENED + _TORN)
    yield _line("late_abort_of_the_first", "The same before anything counts.", whole[2:], first, torn)
    yield _line("decided_twice", "A slot went on from what it had in memory.", first, torn, again, rest, last, later)
    yield _line("decisions_lost", "A transaction is gone, and was acted on.", first, later)
    yield _line("beginning_lost", "Nobody has decided again what is missing.", first, torn[1:], later)
    old = _decided(_OPENED, _TORN, _LATER, rules_version=1)
    yield _line("first_version", "Its checkpoints do not say what they continue.", old[0], old[1][:2], *old[1:])


def _line(name: str, sentence: str, *runs: list[bytes]) -> dict[str, Any]:
    values = [value for run in runs for value in run]
    decoder, seal = OutputDecoder(NoLookup()), Seal[int](SealHead(0, bytes(32)))
    counts, is_lost = [], False
    for number, value in enumerate(values):
        seq, checkpoint = decoder.peek(value)
        run = seal.add(number, seq, checkpoint)
        if run and seal.lost_seq is not None:
            is_lost = True
            break
        counts += run
    return {
        "name": name,
        "sentence": sentence,
        "decisions": [value.hex() for value in values],
        "counts": counts,
        "lost": is_lost or seal.trailing_gap_seq is not None,
    }
