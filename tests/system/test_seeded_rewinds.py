"""Stop, Edit and Regenerate over full, windowed, rewritten and text-only histories. google_adk_scenes.py has ADK."""

import pytest

from tests.support.frameworks import require, rewinds


@pytest.mark.rotating(each="framework")
@pytest.mark.parametrize("seed", range(2, 40))
@pytest.mark.parametrize("framework", rewinds.IN_THIS_ENVIRONMENT)
def test_a_rewind_leaves_the_kept_effects_or_refuses(framework, seed):
    require(framework)
    rewinds.play(rewinds.IN_THIS_ENVIRONMENT[framework], seed)
