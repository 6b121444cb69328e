"""A demo that is interrupted goes the way back to its end, wherever the signal strikes."""

import asyncio
import signal

import pytest

from epochfence.demo.signals import Interrupted, interruptible, run_interruptibly


def test_a_signal_between_two_lines_of_the_event_loop_costs_nobody_what_he_waits_for() -> None:
    way_back = []

    async def scene() -> None:
        told = asyncio.Event()

        def tell() -> None:
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGINT)  # impatient
            told.set()

        asyncio.get_running_loop().call_soon(tell)
        try:
            await asyncio.sleep(60)
        finally:
            async with asyncio.timeout(10):
                await told.wait()
            way_back.append("to its end")

    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(Interrupted) as interrupted, interruptible():
        run_interruptibly(scene())
    assert interrupted.value.signum == signal.SIGTERM
    assert way_back == ["to its end"]
    assert signal.getsignal(signal.SIGTERM) is before


def test_a_run_without_an_interruption_keeps_its_own_ending() -> None:
    async def fails() -> None:
        await asyncio.sleep(0)
        raise FileNotFoundError

    with interruptible():
        run_interruptibly(asyncio.sleep(0))
        with pytest.raises(FileNotFoundError):
            run_interruptibly(fails())
