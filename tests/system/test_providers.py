"""The adapters with the real clients of four providers, against a mock that keeps the providers' rules.

The scenes take turns with the clients. EPOCHFENCE_TEST_PROVIDER_SEEDS=20 plays each scene with each client, and that
many random conversations.
"""

from importlib import import_module

import pytest

from epochfence.testing.adapter_scenes import SCENES, play
from tests.support.frameworks import require
from tests.support.providers import rules
from tests.support.providers.clients import CLIENTS, through
from tests.support.providers.conversations import SEEDS, talk_at_random
from tests.support.providers.rules import Call, Said

FRAMEWORKS = ("langchain", "pydantic_ai", "openai_agents")
DRIVERS = [*((framework, "Drives") for framework in FRAMEWORKS), ("openai_agents", "DrivesWithoutSession")]
PLAYED = [
    (scene, framework, client)
    for number, scene in enumerate(SCENES)
    for shift, framework in enumerate(FRAMEWORKS)
    for at, client in enumerate(CLIENTS)
    if SEEDS > 1 or at == (number + shift) % len(CLIENTS)
]


def driver_of(framework, name="Drives"):
    require(framework)
    return getattr(import_module(f"tests.support.frameworks.on_{framework}"), name)


@pytest.mark.parametrize(("scene", "framework", "client"), PLAYED)
def test_an_adapter_passes_the_scene_with_a_real_client(scene, framework, client):
    driver = driver_of(framework)
    with through(framework, client) as provider:
        play(scene, driver)
    assert provider.requests


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("framework", "name"), DRIVERS)
def test_a_provider_accepts_each_request_of_a_conversation_with_accidents(framework, name, client, seed):
    driver = driver_of(framework, name)
    with through(framework, client) as provider:
        talk_at_random(driver, provider, seed * len(CLIENTS) + CLIENTS.index(client))


USER, REPLY, ANSWER = Said("user", "please"), Said("model", "done"), Said("tool", "booked", answers="a")
ASKS = Said("model", calls=[Call("a", "book", {})])


@pytest.mark.parametrize(
    ("rule", "accepted", "refused"),
    [
        (rules.each_call_is_answered_directly, [USER, ASKS, ANSWER], [USER, ASKS, USER, ANSWER]),
        (rules.each_call_is_answered_directly, [USER], [USER, ANSWER]),
        (rules.ids_match("[a-z]{9}"), [USER], [USER, ASKS]),
        (rules.no_user_after_a_tool, [ANSWER, REPLY, USER], [ANSWER, USER]),
        (rules.a_call_follows_the_user_or_a_tool, [USER, ASKS], [USER, REPLY, ASKS]),
        (rules.the_calls_of_this_turn_are_signed, [ASKS, ANSWER, USER], [USER, ASKS, ANSWER]),
        (rules.the_model_does_not_speak_last, [USER], [USER, REPLY]),
        (
            lambda history: rules.changed_before_a_reply(history, {"t": [REPLY, USER]}),
            [USER, Said("model", token="t")],
            [Said("user", "please, with a note"), Said("model", token="t")],
        ),
    ],
)
def test_each_rule_of_the_mock_refuses_something(rule, accepted, refused):
    assert (rule(accepted), bool(rule(refused))) == (None, True)
