"""The time limit on the steps of a probe, and the lifetime of its calls."""

import asyncio
import weakref

import pytest

from epochfence.agents import fenced
from epochfence.testing import ProbeCheck, probe_blocking, run
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import NetworkFault, Traffic
from epochfence.testing.probing.invoking import ToolInvoker, invoke_and_intercept
from epochfence.testing.probing.recorder import ProbeStoppedError
from epochfence.testing.probing.session import ProbeSession


@pytest.mark.parametrize(("fault", "waited_s"), [(None, 5), (NetworkFault.RESPONSE_LOST, 25)])
def test_hang_reports_the_time_waited(fault: NetworkFault | None, waited_s: int) -> None:
    @fenced(undo=lambda undo: None)
    async def book() -> None:
        await asyncio.Event().wait()

    async def scenario() -> None:
        invoker = ToolInvoker(book, None)
        session = ProbeSession(
            invoker, {}, observe=dict, reset=None, refused_overrides=None, other_overrides=None, hang_timeout_s=5
        )
        call = await session.open_call()
        with pytest.raises(ProbeStoppedError, match=f"within {waited_s} s"):
            await session.send(call, traffic=Traffic(fault))
        assert round(asyncio.get_running_loop().time()) == waited_s

    run(scenario())


def test_a_dropped_call_frees_its_result_at_once() -> None:
    """A result may hold a backend connection, which must not wait for the garbage collector."""

    class Booking(dict[str, int]):
        pass

    @fenced(undo=lambda undo: None)
    async def book() -> dict[str, int]:
        return Booking(seat=12)

    async def scenario() -> None:
        invoker = ToolInvoker(book, None)
        call = ProbedCall(await invoke_and_intercept(invoker, {}, None), {}, [])
        await call.attempt((), {})
        result = weakref.ref(call.return_value)
        del call
        assert result() is None

    run(scenario())


def test_an_undo_that_does_nothing_does_not_pass_for_sparing_other_calls() -> None:
    seats: list[int] = []

    @fenced(undo=lambda undo: None, timeout=0.2, settle=0.05, deferred=True)
    async def book(seat: int) -> None:
        seats.append(seat)

    report = probe_blocking(book, {"seat": 1}, observe=lambda: seats, reset=seats.clear)
    assert ProbeCheck.UNDO_WITH_ANSWER in report.failed
    assert ProbeCheck.UNDO_SPARES_EQUAL_CALL in report.skipped
