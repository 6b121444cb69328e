"""Turn ids in the wrong part of LangChain's config would be ignored in silence."""

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import GenericFakeChatModel
from structlog.testing import capture_logs

from epochfence.agents import fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.clients.misuse import warn_of_argument
from epochfence.testing import MemoryFence


@fenced(undo=None, key=None)
def book(seat: int) -> None: ...


def create_model():
    return GenericFakeChatModel(messages=iter(["Done"]))


@pytest.mark.parametrize(
    ("metadata", "configurable", "warns"),
    [
        ({"turn": "m1", "after": None}, {}, True),
        ({"turn": "m1", "after": None}, {"turn": "m1", "after": None}, False),
        ({"turn": 3}, {}, False),
    ],
)
def test_turn_ids_only_in_metadata_get_a_warning(metadata, configurable, warns):
    warn_of_argument.cache_clear()
    with MemoryFence.start([book]) as fence, capture_logs() as logs:
        agent = create_agent(create_model(), middleware=[FenceMiddleware(fence)])
        agent.invoke({"messages": ["hi"]}, {"metadata": metadata, "configurable": {"thread_id": "t", **configurable}})
    assert ("ignores turn and after" in str(logs)) == warns
