"""The network between the processor and the brokers: slow, silent, cut; above all where a commit's answer is due."""

import time
from collections.abc import Callable

from epochfence.errors import ClusterError
from tests.chaos.proxy import (
    ADD_OFFSETS_TO_TXN,
    END_TXN,
    INIT_PRODUCER_ID,
    JOIN_GROUP,
    PRODUCE,
    TXN_OFFSET_COMMIT,
    Fault,
    Trap,
)
from tests.chaos.stage import Scenario, Stage

DELAY_S = 0.15
SLOW_FOR_S = 8.0
SILENT_S = 8.0
"""Longer than the session timeout and than the transaction timeout."""
CUTS = 5


def a_slow_network(stage: Stage) -> str:
    """Every frame comes later, both ways."""
    keeper = stage.keep(stage.processor(proxied=True))
    with stage.pouring():
        stage.strike()
        stage.proxy.delay_s = DELAY_S
        time.sleep(SLOW_FOR_S)
        stage.recovered()
        stage.proxy.calm()
    return f"{DELAY_S * 1000:.0f} ms each way for {SLOW_FOR_S:.0f} s; {keeper.told()}"


def a_silent_network(stage: Stage) -> str:
    """Nothing comes through for longer than both timeouts; what was sent comes then, late."""
    keeper = stage.keep(stage.processor(proxied=True))
    with stage.pouring():
        stage.proxy.swallow(SILENT_S)
        stage.strike()
        stage.recovered()
    return f"{SILENT_S:.0f} s; measured from its end; {keeper.told()}"


def cut_connections(stage: Stage) -> str:
    """Every connection is cut, again and again, and for a moment none can be made."""
    keeper = stage.keep(stage.processor(proxied=True))
    with stage.pouring():
        for _ in range(CUTS):
            stage.strike()
            stage.proxy.cut(for_s=0.3)
            stage.recovered()
    return f"{CUTS} times; {keeper.told()}"


def _trapped(api_key: int, fault: Fault, seconds: float = 0.0, rounds: int = 3) -> Scenario:
    def scenario(stage: Stage) -> str:
        keeper = stage.keep(stage.processor(proxied=True))
        with stage.pouring():
            for _ in range(rounds):
                trap = stage.proxy.set_trap(Trap(api_key, fault, seconds))
                stage.until(lambda trap=trap: trap.sprung == 1, "such a request came by")  # type: ignore[misc]
                stage.strike()
                trap.over.wait(seconds + 5)  # never, where the client has given the connection up before
                stage.recovered()
        return f"{rounds} times; {keeper.told()}"

    return scenario


def _at_a_start(fault: Fault) -> Callable[[Stage], str]:
    """INIT_PRODUCER_ID is asked at a start only."""

    def scenario(stage: Stage) -> str:
        keeper = stage.keep(stage.processor(proxied=True))
        with stage.pouring():
            trap = stage.proxy.set_trap(Trap(INIT_PRODUCER_ID, fault, 1.0, times=2))
            stage.strike()
            keeper.processor.kill()
            assert trap.over.wait(60), "no start asked for its producer id"
            stage.recovered()
        return f"at a restart, twice; {keeper.told()}"

    return scenario


def join_late(stage: Stage) -> str:
    """The worker's first JoinGroup arrives after its second, and fences it. No second process has the slot."""
    trap = stage.proxy.set_trap(Trap(JOIN_GROUP, Fault.REQUEST_LATE, 15.0))
    keeper = stage.keep(stage.processor(proxied=True))
    with stage.pouring():
        assert trap.over.wait(60), "the first JoinGroup was not delivered"
        stage.strike()
        stage.until(lambda: bool(keeper.ends), "the worker has ended")
        assert keeper.ends == [ClusterError.exit_code], keeper.last_words()
        stage.recovered()
    return keeper.told()


commit_answer_held = _trapped(END_TXN, Fault.ANSWER_HELD, 2.0)
commit_answer_held_longer = _trapped(END_TXN, Fault.ANSWER_HELD, 8.0, rounds=2)
commit_cut_before_its_answer = _trapped(END_TXN, Fault.CUT_BEFORE_ANSWER, rounds=5)
commit_comes_late = _trapped(END_TXN, Fault.REQUEST_LATE, 0.25, rounds=8)
commit_comes_very_late = _trapped(END_TXN, Fault.REQUEST_LATE, 4.0, rounds=3)
offsets_cut = _trapped(TXN_OFFSET_COMMIT, Fault.CUT_BEFORE_ANSWER, rounds=3)
offsets_late = _trapped(TXN_OFFSET_COMMIT, Fault.REQUEST_LATE, 1.0)
adding_offsets_cut = _trapped(ADD_OFFSETS_TO_TXN, Fault.CUT_BEFORE_ANSWER, rounds=3)
decisions_cut = _trapped(PRODUCE, Fault.CUT_BEFORE_ANSWER, rounds=3)
decisions_late = _trapped(PRODUCE, Fault.REQUEST_LATE, 1.0)
start_cut = _at_a_start(Fault.CUT_BEFORE_ANSWER)
start_late = _at_a_start(Fault.REQUEST_LATE)
