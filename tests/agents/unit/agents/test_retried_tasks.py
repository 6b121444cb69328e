"""The recipe of docs/guides/hosts.md for a Celery task whose retry may make a call again."""

import pytest
from celery import Celery

from epochfence.agents import Fence, fenced_create, this_call
from tests.support.runner.suites import ROOT

PAGE = (ROOT / "docs/guides/hosts.md").read_text("utf-8")
RECIPE = PAGE.partition("To let a retry")[2].partition("```python\n")[2].partition("```")[0]


@pytest.mark.parametrize(("failing", "starts"), [("the task", 1), ("the call", 2)])
def test_a_retry_ships_one_parcel(tmp_path, failing, starts):
    parcels, started, failures = {}, [], [failing]

    def fail_once(place):
        if place in failures:
            raise ConnectionError(failures.pop())

    @fenced_create(undo=lambda undo: parcels.pop(undo.uuid, None), timeout=1, settle=0)
    def ship(parcel: str) -> str:
        started.append(parcel)
        parcels[this_call().uuid] = parcel
        fail_once("the call")
        return "shipped"

    with Fence.start([ship], connection=f"file:{tmp_path}/log.epochfence") as fence:
        names = {"app": Celery(broker="memory://"), "__name__": failing, "fence": lambda: fence, "ship": ship}
        names["record"] = lambda answer: fail_once("the task")
        exec(RECIPE, names)
        assert names["send"].apply(args=["box"]).state == "SUCCESS"
    assert (list(parcels.values()), len(started)) == (["box"], starts)
