"""A short run of `make chaos-conversations` on Kafka."""

from pathlib import Path

import pytest

from tests.chaos.conversations.director import Plan, act
from tests.support.servers.fenced import Fenced

pytestmark = pytest.mark.rotating(files="programs")


def test_the_shop_holds_what_the_model_has_read(fenced: Fenced, tmp_path: Path) -> None:
    result = act(Plan(("pydantic-ai",), conversations=9, log=fenced.variables, timeout_s=1.5, kill_every=9), tmp_path)
    assert (result.wrong, result.errors) == ({}, [])
    assert result.counts["kills"]
    assert result.counts["quick"], "no write has reached the shop"
