"""Two replicas of `epochfence serve` on Kafka, while each process is killed. The backend's own ledger is the judge."""

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from tests.support.processes.verbs import run_verb
from tests.support.servers.serve import Backend, Served
from tests.support.waiting import until

FAULTS = (None, "late", None, "lost", "taken", None, "redirect", "flaky-undo", None, "stuck", "disconnects")
ENDS = {"done", "failed", "undone", "needs a person"}


@pytest.mark.timeout(600)
def test_no_tool_runs_twice_and_each_effect_is_confirmed_undone_or_escalated(fenced, database, tmp_path):
    numbers = itertools.count()
    outcomes = {}
    should_stop = threading.Event()

    def repeat(request, first):
        """A planner that tries the other replica, with the same id, until it gets an answer."""
        answers = []

        def is_answered():
            with suppress(httpx.TransportError):
                answers.append(request(next(turns)))
            return answers and answers[-1].status_code != 503

        turns = itertools.islice(itertools.cycle(replicas), first % 2, None)
        until(is_answered, "an answer", 180)
        return answers[-1].raise_for_status().json()["outcome"]

    def plan():
        while not should_stop.is_set():
            number = next(numbers)
            order, fault = f"order-{number}", FAULTS[number % len(FAULTS)]
            body = {"tool": "mail" if number % 13 == 0 else "book", "arguments": {"order": order, "fault": fault}}
            if fault == "disconnects":
                with suppress(httpx.TransportError):
                    replicas[0].client.put(f"/v1/calls/{order}", json=body, timeout=httpx.Timeout(60, read=0.001))
            outcomes[order] = repeat(
                lambda one, order=order, body=body: one.client.put(f"/v1/calls/{order}", json=body), number
            )
            should_stop.wait(0.2)  # bounds the load

    def wait_for_more_calls():
        count = list(outcomes.values()).count("done")
        until(
            lambda: list(outcomes.values()).count("done") >= count + 5 or any(one.done() for one in planners),
            "more calls",
            180,
        )

    def has_ended(order):
        return repeat(lambda one: one.client.get(f"/v1/calls/{order}?wait_ms=60000"), 0)

    with Backend(tmp_path) as backend:
        config = backend.write_config(tmp_path / "tools.toml", timeout_s=3, settle_s=3, head='journal = "${JOURNAL}"\n')
        variables = fenced.variables | {"JOURNAL": database}
        with Served(config, **variables) as first, Served(config, **variables) as second, ThreadPoolExecutor() as pool:
            replicas = first, second
            planners = [pool.submit(plan) for _ in range(4)]
            try:
                for process in (first, backend, second, fenced.processor):
                    wait_for_more_calls()
                    process.kill()
                    if process in replicas:
                        wait_for_more_calls()
                    process.start()
                wait_for_more_calls()
            finally:
                should_stop.set()
            for planner in planners:
                planner.result()
            ends = {}
            until(
                lambda: ends.update({order: has_ended(order) for order in outcomes}) or set(ends.values()) <= ENDS,
                "the ends",
                240,
            )
        runs = Counter(line["order"] for line in backend.read() if line.get("path") == "/book")
        effects = set(backend.list_effects())

    assert max(runs.values()) == 1
    assert set(ends.values()) == ENDS
    confirmed = {order for order, outcome in outcomes.items() if outcome == "done"}
    assert confirmed == {order for order, end in ends.items() if end == "done"} <= effects
    assert {ends[order] for order in effects - confirmed} == {"needs a person"}
    assert run_verb("audit", "verify", *fenced.options).returncode == 0
