"""`epochfence resolve` on a real broker: what it prints and leaves with."""

import asyncio
import json

import pytest

from epochfence.clients.call_ids import mint
from epochfence.clients.connections.opening import connect
from epochfence.clients.outcomes import CallOutcome, Compensated, Compensating, Escalated, Permit
from tests.support.contract.operator import escalated
from tests.support.contract.planner import LONG_MS, planning
from tests.support.processes.verbs import on_a_terminal, run_verb
from tests.support.servers.fenced import Fenced
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def escalated_call(fenced: Fenced) -> str:
    async def scene() -> str:
        async with connect(fenced.settings) as connection, planning(connection) as planner:
            return (await escalated(connection, planner)).call_id

    return asyncio.run(scene())


def standing(fenced: Fenced, call_id: str) -> Permit | CallOutcome:
    async def scene() -> Permit | CallOutcome:
        async with connect(fenced.settings) as connection, planning(connection) as planner:
            return await planner.resume(call_id)

    return asyncio.run(scene())


def test_a_person_who_has_undone_it_closes_the_call(fenced: Fenced) -> None:
    call_id = escalated_call(fenced)
    done = run_verb("resolve", call_id, "--no-effect", *fenced.options)
    assert done.returncode == 0, done.stderr
    assert b"Recorded: an operator says that no effect remains. This runs no undo" in done.stdout
    assert isinstance(standing(fenced, call_id), Compensated)
    again = run_verb("resolve", call_id, "--no-effect", *fenced.options)
    assert again.returncode == 1
    assert b"has nothing to resolve: it is COMMITTED" in again.stderr


def test_a_terminal_says_that_done_runs_no_undo(fenced: Fenced) -> None:
    shown = on_a_terminal(100, "resolve", escalated_call(fenced), "--no-effect", *fenced.options)
    assert "without an undo or a check: the call is undone" in shown


def test_the_compensation_is_dispatched_again_and_shown_as_json(fenced: Fenced) -> None:
    call_id = escalated_call(fenced)
    done = run_verb("resolve", call_id, "--json", *fenced.options)
    assert done.returncode == 0, done.stderr
    (line,) = done.stdout.splitlines()
    decision = json.loads(line)
    assert (decision["verdict"], decision["cause"]) == ("FENCE", "OPERATOR")
    assert (decision["dispatch"]["action"], decision["dispatch"]["epoch"]) == ("COMPENSATE", 3)
    assert isinstance(standing(fenced, call_id), Compensating)


def test_a_call_that_never_was_is_said_in_one_line(fenced: Fenced) -> None:
    done = run_verb("resolve", mint(), *fenced.options)
    assert done.returncode == 1
    assert done.stdout == b""
    assert b"never opened, or it has expired" in done.stderr
    assert done.stderr.count(b"\n") == 1


def test_an_open_call_is_left_alone(fenced: Fenced) -> None:
    async def scene() -> str:
        async with connect(fenced.settings) as connection, planning(connection) as planner:
            permit = await planner.open("reserve", timeout_ms=LONG_MS)
            assert isinstance(permit, Permit)
            return permit.call_id

    call_id = asyncio.run(scene())
    assert run_verb("resolve", call_id, *fenced.options).returncode == 1
    assert isinstance(standing(fenced, call_id), Permit)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((), b"give a CALL_ID, or select calls"),
        (("7", "--tool", "charge"), b"CALL_ID cannot be combined with"),
        (("--since", "x"), b"--since"),
    ],
)
def test_a_wrong_choice_of_calls_is_refused_before_any_question(words: tuple[str, ...], said: bytes) -> None:
    refused = run_verb("resolve", *words, "--bootstrap-servers", "127.0.0.1:1")
    assert (refused.returncode, refused.stdout) == (2, b"")
    assert said in refused.stderr


def test_done_resolves_all_chosen_calls_at_once(fenced: Fenced) -> None:
    call_ids = [escalated_call(fenced) for _ in range(2)]
    chosen = ("resolve", "--since", "1h", "--no-effect", *fenced.options)
    until(lambda: all(call_id.encode() in run_verb(*chosen).stdout for call_id in call_ids), "the table has them")
    assert all(isinstance(standing(fenced, call_id), Escalated) for call_id in call_ids)  # they were only shown
    done = run_verb(*chosen, "--apply")
    assert done.returncode == 0, done.stderr
    assert all(isinstance(standing(fenced, call_id), Compensated) for call_id in call_ids)
