"""A cluster in ordinary life: late answers, silence, rights that go and come. Nobody sees to the processor.

It is `epochfence run` as a person starts it: where it ends, its row has failed.
"""

from collections.abc import Callable

from epochfence.log.kafka.acls_by_role import Acl
from tests.chaos.proxy import ADD_OFFSETS_TO_TXN, END_TXN, FETCH, PRODUCE, Fault, Trap
from tests.chaos.stage import AT_WORK_WITHIN_S, Scenario, Stage

HELD_S = (70.0, 11.0, 1.0)
"""The longest first: the others have come and gone before it arrives."""
REFUSED = 20
SILENCES = 3
IDLE_S = 5.0
FORGOTTEN_AFTER_S = 20


def _held(api_key: int, fault: Fault) -> Scenario:
    def scenario(stage: Stage) -> str:
        processor = stage.unattended()
        with stage.pouring():
            traps = []
            for seconds in HELD_S:
                traps.append(stage.proxy.set_trap(Trap(api_key, fault, seconds)))
                stage.until(lambda trap=traps[-1]: trap.sprung == 1, "such a request came by")  # type: ignore[misc]
                stage.strike()
                stage.recovered()
            stage.until(lambda: all(trap.over.is_set() for trap in traps), "all of them have arrived")
            stage.decided_more(150)
        return stage.told_of(processor)

    return scenario


commit_held = _held(END_TXN, Fault.REQUEST_HELD)
adding_offsets_held = _held(ADD_OFFSETS_TO_TXN, Fault.REQUEST_HELD)
decisions_held = _held(PRODUCE, Fault.REQUEST_HELD)
fetch_answer_held = _held(FETCH, Fault.ANSWER_HELD)


def fetches_refused(stage: Stage) -> str:
    """Fetches are answered by an error that passes by itself."""
    processor = stage.unattended()
    with stage.pouring():
        trap = stage.proxy.set_trap(Trap(FETCH, Fault.FETCH_REFUSED, times=REFUSED))
        stage.until(trap.over.is_set, "the fetches have come by")
        stage.strike()
        stage.recovered()
    said = processor.stderr.read_text("utf-8", "replace")
    assert "the cluster has a problem" in said
    assert "partition halted" not in said, processor.excerpt()
    return f"{REFUSED} fetches; {stage.told_of(processor)}"


def rights_taken(stage: Stage) -> str:
    """Rights of the processor are taken away under load, one after another, and given back when it has missed them."""
    prefix, processor = stage.sandbox.prefix, stage.unattended()

    def missed() -> int:
        return processor.stderr.read_text("utf-8", "replace").count('"waiting for a right"')

    with stage.pouring():
        for right in (
            Acl("topic", f"{prefix}decisions", "WRITE"),
            Acl("topic", f"{prefix}results", "READ"),
            Acl("group", f"{prefix}processor", "READ"),
            Acl("transactional id", f"{prefix}main-0", "WRITE"),  # the load has others under the prefix
        ):
            before = missed()
            with stage.brokers.without(right):
                stage.until(lambda before=before: missed() > before, f"it misses {right}")  # type: ignore[misc]
            stage.strike()
            stage.recovered()
    return stage.told_of(processor)


def _silences(over: Callable[[Stage], Callable[[], bool]]) -> Scenario:
    """Events, a silence, events again. `over` begins a silence and tells when it has done its harm."""

    def scenario(stage: Stage) -> str:
        processor = stage.unattended()
        stage.load.sign_in()
        with stage.pouring():
            pass
        for _ in range(SILENCES):
            stage.all_decided()
            stage.until(over(stage), "the silence has lasted long enough")
            stage.load.sign_in()
            stage.strike(limit_s=AT_WORK_WITHIN_S)
            with stage.pouring():
                stage.recovered()
        return f"{SILENCES} times; {stage.told_of(processor)}"

    return scenario


def _connections_end(stage: Stage) -> Callable[[], bool]:
    before = stage.proxy.ended
    return lambda: stage.proxy.ended >= before + len(stage.brokers.nodes)


def _the_proxy_closes_idle_connections(stage: Stage) -> Callable[[], bool]:
    stage.proxy.idle_s = IDLE_S
    return _connections_end(stage)


def _the_cluster_forgets_the_processor(stage: Stage) -> Callable[[], bool]:
    name = f"{stage.sandbox.prefix}main-0"
    return lambda: name not in stage.brokers.transactional_ids()


idle_connections_closed_by_brokers = _silences(_connections_end)
idle_connections_closed_by_a_proxy = _silences(_the_proxy_closes_idle_connections)
transactional_id_expires = _silences(_the_cluster_forgets_the_processor)
