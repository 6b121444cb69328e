"""The public scenes, played by each adapter whose framework the development environment has."""

from collections.abc import Mapping
from importlib import import_module
from typing import Any

import pytest

from epochfence.agents import Fence
from epochfence.testing.adapter_scenes import SCENES, Script, play
from tests.support.frameworks import FRAMEWORKS, require


@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_adapter_passes_the_scene(framework: str, scene: str) -> None:
    require(framework)
    play(scene, import_module(f"tests.support.frameworks.on_{framework}").Drives)


@pytest.mark.parametrize("scene", ["a lost call is restored once", "the model is told once what was taken back"])
def test_an_adapter_that_restores_nothing_fails(scene: str) -> None:
    require("langchain")
    from epochfence.agents.langchain import FenceMiddleware
    from tests.support.frameworks.on_langchain import Drives, agent_with

    class RestoresNothing(Drives):
        def agent_for(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
            middleware = [FenceMiddleware(fence, restore="nothing")]
            return agent_with(fence, tools, script, checkpointer=self.saver, middleware=middleware)

    with pytest.raises(AssertionError, match="expected"):
        play(scene, RestoresNothing)
