"""What a timeline says of events that look worse than they are."""

import pytest

from epochfence.audit.render.messages import explain_decision
from epochfence.clients import Compensating, Planner
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.protocol.vocabulary import Cause, Reason
from epochfence.testing import MemoryCluster, run
from tests.support.logs.builders import Log, call, timeout


def test_a_question_about_the_state_of_a_call_is_no_incident() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await planner.open("reserve", call_id="7")
            await planner.cancel("7")
            assert isinstance(await planner.resume("7"), Compensating)
            with pytest.raises(NoSuchCallError):
                await planner.resume("8")
        *_, known = [found.decision for found in cluster.decisions("7")]
        (unknown,) = [found.decision for found in cluster.decisions("8")]
        asked = "A client asked how the call stands"
        assert (known.reason, explain_decision(known)) == (Reason.WRONG_INCARNATION, f"{asked}. This changes nothing.")
        assert (unknown.reason, explain_decision(unknown)) == (
            Reason.UNKNOWN_CALL,
            f"{asked}, and there is no such call.",
        )

    run(scene())


def test_an_event_for_another_incarnation_is_explained_as_such() -> None:
    for event in (timeout(1, incarnation=5), timeout(2, incarnation=5, cause=Cause.OPERATOR)):
        *_, decision = Log(call(), timeout(1), event).decisions
        assert explain_decision(decision).startswith("Rejected: it belongs to another call with this call_id")
