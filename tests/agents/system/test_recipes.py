"""The programs of examples/recipes with their real SDKs: the probe, and a seeded day with and without the fence."""

import random
import runpy
import sys
from collections import Counter

import pytest

from epochfence.agents import Fence, NotDone
from epochfence.protocol.vocabulary import Verdict
from epochfence.testing import MemoryFence, ProbeCheck, probe_blocking, unfenced
from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT
from tests.support.recipes.backends import BACKENDS, RECIPES, stripe_payment
from tests.support.recipes.network import Fault

SEED = 1
TIMEOUT_S = 1.5
TRANSFER_TIMEOUT_S = 5
"""A late transfer is given up at once. The other tools finish their calls, and wait this long for them."""
SETTLE_S = 1


@pytest.fixture(scope="module", params=BACKENDS, ids=lambda start: start.__name__)
def started(request):
    with request.param() as backend:
        yield backend


@pytest.fixture
def backend(started):
    begin_day(started)
    return started


def timeout_of(backend):
    return TRANSFER_TIMEOUT_S if backend.tool.__name__ == "transfer" else TIMEOUT_S


def begin_day(backend):
    backend.proxy.wait_until_quiet()
    backend.reset()
    backend.proxy.writes = 0
    backend.proxy.faults.clear()
    backend.proxy.slow_s = timeout_of(backend) + 0.3


def workload(backend, calls, faults=()):
    """For each call: its number, the arguments that make the backend refuse it, and its fault."""
    kinds = [(refusal, None) for refusal in backend.refusals] * 3 + list(faults)
    kinds += [({}, None)] * (calls - len(kinds))
    random.Random(SEED).shuffle(kinds)
    return [(number, *kind) for number, kind in enumerate(kinds, start=20)]


def call(backend, number, refusal, fault=None):
    """The answer or the error."""
    if fault is not None:
        backend.proxy.faults.append(fault)
    try:
        return backend.tool(**backend.arguments(number) | refusal)
    except Exception as error:  # noqa: BLE001 - each SDK has its own
        return error


def fenced_call(fence, backend, number, refusal, fault=None, step=1):
    with fence.step(f"chat-{number}", step=step, tool_call_id="a"):
        return call(backend, number, refusal, fault)


def test_the_page_shows_the_programs_as_they_are():
    programs = {path.name: path.read_text("utf-8") for path in RECIPES.glob("*.py")}
    recipes, _ = (ROOT / "docs/guides/recipes.md").read_text("utf-8").split("\n## Rejected requests\n")
    shown = blocks(recipes, "python")
    sources = [next((name for name, text in programs.items() if block in text), block) for block in shown]
    assert set(sources) == {"stripe_payment.py", "postgres_rows.py"}  # the page only links the others


def test_the_program_runs(backend, tmp_path, monkeypatch):
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    monkeypatch.setattr(sys, "argv", ["recipe", "cus_1", "pm_card_visa"])
    try:
        runpy.run_path(backend.tool.__wrapped__.__code__.co_filename, run_name="__main__")
    finally:
        for log in tmp_path.rglob("*.epochfence"):
            end_processors(log)
    is_refunded = backend.tool.__name__ == "charge"
    assert (backend.proxy.writes, len(backend.effects())) == ((2, 0) if is_refunded else (1, 1))


@pytest.mark.rotating(one_in=3)
def test_the_recipe_passes_the_probe(backend):
    for refusal, reset in [(backend.refusals[0], None), (backend.refusals[-1], backend.reset)]:
        report = probe_blocking(
            backend.tool, backend.arguments(20), observe=backend.effects, reset=reset, refused=refusal
        )
        assert report.ok, report
        assert not report.notes, report
        assert all("tool" in reason for reason in report.skipped.values()), report
        if backend.tool.__name__ in ("book", "transfer"):
            assert "I/O in C" in report.skipped[ProbeCheck.NETWORK_FAULTS]
        else:
            assert ProbeCheck.NETWORK_FAULTS in report.passed, report


def test_a_day_with_rejections_is_the_same_with_and_without_the_fence(backend):
    def seen(answers):
        told = [(type(answer), str(answer).splitlines()[0]) for answer in answers]
        return told, backend.effects(), backend.proxy.writes

    day = workload(backend, 40)
    with unfenced():
        without = seen([call(backend, *one) for one in day])
    assert backend.effects() == [number for number, refusal, _ in day if not refusal]

    begin_day(backend)
    # With these times, a wait for a deadline or for a call to settle would outlast the test's limit.
    with MemoryFence.start([backend.tool], timeout=3600, settle=3600, tenant=None) as fence:
        answers = [fenced_call(fence, backend, *one) for one in day]
    assert seen(answers) == without
    assert not fence.alerts
    assert Verdict.FENCE not in {found.decision.verdict for found in fence.cluster.decisions()}


@pytest.mark.rotating(one_in=3)
def test_a_day_with_lost_and_late_requests_has_each_wanted_effect_once(backend):
    day = workload(backend, 20, [({}, fault) for fault in Fault])
    wanted = [number for number, refusal, _ in day if not refusal]

    backend.proxy.slow_s = 0
    with unfenced():
        told_done = [one[0] for one in day if not isinstance(call(backend, *one), Exception)]
    backend.proxy.wait_until_quiet()
    assert len(set(backend.effects()) - set(told_done)) == 2, "without the fence, two faults leave a ghost write"

    begin_day(backend)
    with MemoryFence.start([backend.tool], timeout=timeout_of(backend), settle=SETTLE_S, tenant=None) as fence:
        answers = {one[0]: fenced_call(fence, backend, *one) for one in day}
    backend.proxy.wait_until_quiet()
    assert not backend.proxy.faults

    not_done = {number: error for number, error in answers.items() if isinstance(error, NotDone)}
    told_done = [number for number, answer in answers.items() if not isinstance(answer, Exception)]
    assert sorted([*told_done, *not_done]) == wanted
    if backend.tool.__name__ == "send_ticket":  # SMTP has no keys, no search and no undo
        assert set(not_done) == {number for number, _, fault in day if fault not in (None, Fault.SLOW)}
        assert {story.call_id for story in fence.alerts} == {error.outcome.call_id for error in not_done.values()}
        assert Counter(told_done) <= Counter(backend.effects()) <= Counter(wanted)
        return
    assert (sorted(backend.effects()), fence.alerts) == (told_done, [])
    if backend.tool.__name__ == "transfer":  # its calls in doubt are undone, and the agent asks again
        with Fence.start([backend.tool], connection=fence.cluster.connect(), tenant=None) as later:
            for number in not_done:
                fenced_call(later, backend, number, {}, step=2)
    assert sorted(backend.effects()) == wanted


def test_a_rejection_whose_answer_is_lost_has_no_effect(backend):
    with MemoryFence.start([backend.tool], timeout=0.7, settle=0, tenant=None) as fence:
        answer = fenced_call(fence, backend, 20, backend.refusals[0], Fault.LOST_ANSWER)
    assert isinstance(answer, Exception)
    assert backend.effects() == []
    assert bool(fence.alerts) == (backend.tool.__fenced__.undo is None)


@pytest.mark.parametrize("is_refunded_by_hand", [False, True])
def test_a_rollback_refunds_once_although_the_answer_of_the_refund_is_lost(is_refunded_by_hand):
    with stripe_payment() as backend, MemoryFence.start([backend.tool], settle=0, tenant=None) as fence:
        payment = fenced_call(fence, backend, 20, {})
        fenced_call(fence, backend, 23, {})
        if is_refunded_by_hand:
            backend.server.refunded.add(payment)
        backend.proxy.faults.append(Fault.LOST_ANSWER)
        assert len(fence.rollback_blocking("chat-20").undone) == 1
        assert (backend.effects(), backend.proxy.writes, fence.alerts) == ([23], 4, [])
