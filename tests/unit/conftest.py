from unittest.mock import AsyncMock

import pytest


@pytest.fixture
def reruns_of_0_9_0(monkeypatch):
    """Earlier releases ran a forgotten call again, so their logs have two calls with one id."""
    monkeypatch.setattr(
        "epochfence.calls.conversation.forgotten_calls.ForgottenCalls.find_repeated", AsyncMock(return_value=None)
    )
