"""The metric and the report count an undo that ran twice, but no OK of an operator."""

import pytest

from epochfence.audit import make_report
from epochfence.clients.round_trip import new_id
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Orphans
from epochfence.settings import Settings
from epochfence.wire.event_ids import ReasonCode
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.driven_task import DrivenTask, arrived
from tests.support.logs.memory_archive import MemoryArchive


def undo(execution_id, epoch=2):
    return compensation(epoch, execution_id=execution_id)


def done():
    return compensation(2, event_id=new_id(f"{ReasonCode.UNDONE_BY_HAND}\nann"), execution_id=new_id())


def keep():
    return compensation(2, event_id=new_id(f"{ReasonCode.KEPT}\nbob"), execution_id="kept")


HISTORIES = {
    "two undos": ([undo("a"), undo("b")], 1),
    "two operators": ([done(), done()], 0),
    "done and keep": ([done(), keep()], 0),
    "keep and done": ([keep(), done()], 0),
    "an operator after the undo": ([undo("a"), done()], 0),
    "the undo after an operator": ([done(), undo("a")], 0),
    "the undo of a kept call": ([keep(), undo("a")], 0),
    "its OK is sent again": ([done(), undo("a"), undo("a")], 0),
    "two undos after an operator": ([done(), undo("a"), undo("b")], 1),
    "an operator between two undos": ([undo("a"), done(), undo("b")], 1),
    "two undos of a late effect": ([done(), result(1), undo("a", epoch=3), undo("b", epoch=3)], 1),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_only_a_second_undo_counts(name):
    answers, expected = HISTORIES[name]
    archive, driven = MemoryArchive(), DrivenTask(Parameters())
    metrics = Metrics(WorkerHealth("main-0", Settings.model_construct()))
    for event in (call(orphans=Orphans.COMPENSATE), timeout(1), *answers):
        archive.say(event)
        driven.decide(arrived(event), 0)
        driven.abort()
        driven.decide(arrived(event), 0)
        driven.commit()
        metrics.on_commit(0, driven.committed[-1])

    assert archive.decisions()[-1].reason == "DOUBLE_COMPENSATION"
    assert f"epochfence_double_compensations_total {expected}.0" in metrics.render("")[0].decode().splitlines()
    assert len(make_report(archive).double_compensations) == expected
