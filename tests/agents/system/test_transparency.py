"""Without a fault, a fenced chat has the effects of an unfenced one. EPOCHFENCE_TEST_PROVIDER_SEEDS adds seeds."""

import zlib

import pytest

from tests.support.frameworks import require
from tests.support.providers import transparency
from tests.support.providers.clients import CLIENTS, CLIENTS_OF_LOOPS, through
from tests.support.providers.conversations import SEEDS

FRAMEWORKS = {"loop": CLIENTS_OF_LOOPS, "langchain": CLIENTS, "pydantic_ai": CLIENTS, "openai_agents": CLIENTS[:2]}


@pytest.mark.rotating(one_in=3, each="framework")
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("history", transparency.HISTORIES)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_effects_are_equal(framework, history, seed):
    require(framework)
    seed += zlib.crc32(f"{framework} {history}".encode())
    clients = FRAMEWORKS[framework]
    with through(framework, clients[seed % len(clients)]) as provider:
        transparency.compare(framework, provider, history, seed)


@pytest.mark.parametrize("history", ["texts", "window of texts"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_retry_differs_from_an_equal_request(framework, history):
    require(framework)
    with through(framework, "openai") as provider:
        transparency.retry_among_equal_requests(framework, provider, history)


@pytest.mark.parametrize("history", ["full", "texts"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_retry_of_a_turn_that_ended_but_was_not_stored_repeats_nothing(framework, history):
    require(framework)
    with through(framework, "openai") as provider:
        transparency.retry_of_unstored_turns(framework, provider, history)
