"""The broker in a container, where no engine answers: what it leaves behind in its user's own tests."""

import os
from typing import Any

import pytest
from testcontainers.core.config import testcontainers_config
from testcontainers.core.container import DockerContainer

from epochfence.testing.brokers import run_container_broker


@pytest.mark.parametrize(("is_disabled", "attempts"), [(False, [True, False]), (True, [False])])
def test_the_reaper_is_tried_unless_the_user_has_disabled_it(monkeypatch, is_disabled, attempts):
    monkeypatch.setattr(testcontainers_config, "ryuk_disabled", is_disabled)
    variables, seen = dict(os.environ), []

    def start(_self: Any) -> None:
        seen.append(not testcontainers_config.ryuk_disabled)
        raise OSError("no engine")

    monkeypatch.setattr(DockerContainer, "__init__", lambda self, image: setattr(self, "ports", {}))
    monkeypatch.setattr(DockerContainer, "with_env", lambda *_: None)
    monkeypatch.setattr(DockerContainer, "start", start)
    monkeypatch.delenv("EPOCHFENCE_TEST_NO_SKIPS", raising=False)
    variables.pop("EPOCHFENCE_TEST_NO_SKIPS", None)
    with pytest.raises(pytest.skip.Exception, match="no engine"), run_container_broker():
        pass
    assert seen == attempts
    assert testcontainers_config.ryuk_disabled == is_disabled
    assert dict(os.environ) == variables
