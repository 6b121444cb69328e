"""Seeded chats with Stop, Edit, Regenerate, resends and kills. google_adk_scenes.py has them for ADK."""

import pytest

from tests.support.frameworks import chat_buttons, require
from tests.support.frameworks.neutral_chats import IN_THIS_ENVIRONMENT


@pytest.mark.rotating(each="framework")
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("framework", IN_THIS_ENVIRONMENT)
def test_the_effects_are_those_that_the_user_has_kept(framework, seed):
    require(framework)
    chat_buttons.play(IN_THIS_ENVIRONMENT[framework], seed)


@pytest.mark.rotating(each="framework")
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("framework", IN_THIS_ENVIRONMENT)
def test_a_lost_message_is_resent_after_another_one(framework, seed):
    require(framework)
    chat_buttons.play(IN_THIS_ENVIRONMENT[framework], seed, resends_late=True)
