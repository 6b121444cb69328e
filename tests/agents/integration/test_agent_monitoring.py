"""A fence's health and its bounded close on Kafka, while the processor decides nothing."""

from concurrent.futures import ThreadPoolExecutor

import epochfence
from epochfence.agents import carry
from tests.support.processes.hung_agent import close_hung_agent, frozen, recover
from tests.support.waiting import until


def test_an_agent_with_hung_threads_exits_and_the_next_one_undoes_its_calls(fenced, tmp_path):
    close_hung_agent("async", tmp_path, fenced.variables, lambda: frozen(fenced.processor.pid))
    recover(tmp_path, fenced.variables)


def test_a_fence_is_not_ready_while_its_events_get_no_decision(fenced):
    @epochfence.fenced(undo=None, key="name", timeout=120)
    def greet(name: str) -> str:
        return name

    with (
        epochfence.Fence.start([greet], connection=fenced.settings, name=None, tenant=None) as fence,
        ThreadPoolExecutor() as pool,
    ):
        until(lambda: fence.health().ready, "the reading of the log")
        fenced.processor.stop()
        with fence.step("chat", step=1, tool_call_id="a"):
            greeting = pool.submit(carry(greet), "world")
        until(lambda: "Is a processor running?" in str(fence.health().reason), "the outage")
        assert fence.health().running_calls == 1
        fenced.processor.start()
        assert greeting.result() == "world"
        until(lambda: fence.health().ready, "the end of the outage")
