"""Version 0.3.0 has stored shared calls and has begun a rollback in a file. This version goes on with them."""

import asyncio
import subprocess
import sys

import pytest

from epochfence.agents import Fence
from tests.releases.earlier_version import VERSION_0_3_0, environment_of, unpack_commit
from tests.support.logs.file_log import PATIENCE_S, end_processors
from tests.support.programs import shared_visas


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "shop").mkdir()
    earlier = environment_of(unpack_commit(VERSION_0_3_0, tmp_path / "earlier"))
    command = [sys.executable, shared_visas.__file__, str(tmp_path)]
    ended = subprocess.run(command, env=earlier, cwd=tmp_path, capture_output=True, timeout=4 * PATIENCE_S, check=False)
    end_processors(tmp_path / "log")
    assert ended.returncode == shared_visas.CRASHED, ended.stderr
    yield tmp_path
    end_processors(tmp_path / "log")


def test_holds_marks_and_a_begun_rollback_of_the_earlier_version_go_on(folder):
    def shop():
        return {path.name for path in (folder / "shop").iterdir()}

    assert shop() == {"held", "left", "first", "second", "kit", "part-1"}

    async def go_on():
        async with Fence.open(shared_visas.tools_of(folder), connection=f"file:{folder}/log", tenant=None) as fence:
            while "first" in shop():
                await asyncio.sleep(0.05)
            assert shop() == {"held", "left", "kit", "part-1"}, "the begun rollback is finished"
            assert (await fence.rollback("owner of left")).not_undone == [], "its holder was undone without a release"
            assert [left.call_id for left in (await fence.rollback("owner of held")).not_undone] == ["key/visa/held"]
            assert (await fence.rollback("holder of held")).not_undone == []
            assert shop() == {"kit", "part-1"}
            assert (await fence.rollback("owner of kit")).not_undone == [], "an inner call of it was undone alone"
            assert shop() == set()

    asyncio.run(asyncio.wait_for(go_on(), 4 * PATIENCE_S))
