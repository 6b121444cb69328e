"""Events without decisions are refused if their answers do not fit their calls."""

import pytest

from epochfence.engine.mirrored_events import find_copy_evidence
from epochfence.protocol.events import build_state_query_event
from epochfence.wire.codec import build_event_decoders
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import MemoryArchive


@pytest.mark.parametrize(
    ("events", "sign"),
    [
        ([call(), timeout(1), build_state_query_event("q", "7", "agent", 0)], None),
        ([call(), call(), result(1), result(1, incarnation=5)], None),
        ([call(), result(1, call_id="of an earlier log")], None),
        ([call(), result(1, incarnation=3)], "the call at offset 0 has an answer that names offset 3"),
        ([call(), compensation(2, incarnation=3)], "the call at offset 0 has an answer that names offset 3"),
        ([result(1), call()], "the call at offset 0 was appended after its answer"),
        (
            [call(), call(), call(call_id="8"), *[result(1)] * 5_000, result(1, call_id="8", incarnation=1)],
            "the call at offset 2 has an answer that names offset 1",
        ),
    ],
)
def test_the_sign_of_a_copy(events, sign):
    archive = MemoryArchive()
    for event in events:
        archive.say_undecided(event)
    assert find_copy_evidence(archive, archive.facts, build_event_decoders(archive.lookup)) == sign
