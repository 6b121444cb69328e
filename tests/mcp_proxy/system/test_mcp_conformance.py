"""The official conformance suite of MCP: each check that a server passes, it also passes behind `--listen`."""

import json
import re
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.mcp_peers import node_packages
from tests.support.mcp_peers.listening import HttpClient, Listening, open_door_to, standing_alone
from tests.support.mcp_peers.mcp_client import Fence, log_in_file
from tests.support.processes.verbs import environment
from tests.support.runner import rotation

pytestmark = pytest.mark.rotating(files="frameworks and servers")

AT_LEAST = {"2025-11-25": 60, "2026-07-28": 120}
"""So many checks of each revision the server must pass directly. Otherwise the comparison would show nothing."""
LONG_WAITS = node_packages.FOLDER / "conformance/long_waits.mjs"


class Suite:
    """The suite, and the server that it examines."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._node, built = folder, node_packages.node_22(), node_packages.packages("conformance")
        self._program = built / "node_modules/@modelcontextprotocol/conformance/dist/index.js"
        self.server = [self._node, str(shutil.copy(node_packages.FOLDER / "conformance/server.mjs", built))]
        self.variables = {"NODE_COMPILE_CACHE": str(built / "compiled")}  # each session starts a server

    def run(self, url: str, revision: str) -> dict[tuple[str, str], str | None]:
        """Each scenario and check, and the error if the check has not passed."""
        results = Path(tempfile.mkdtemp(dir=self.folder))
        options = ["--url", url, "--requirements", revision, "--timeout", "300000", "--output-dir", str(results)]
        command = [self._node, f"--import={LONG_WAITS.as_uri()}", str(self._program), "server", *options]
        subprocess.run(command, env=environment() | self.variables, capture_output=True, timeout=600, check=False)
        checks: dict[tuple[str, str], str | None] = {}
        for path in results.glob("*/checks.json"):
            scenario = re.sub(r"^server-|-\d{4}-\d\d-\d\dT.*", "", path.parent.name)
            for check in json.loads(path.read_text()):
                error = None if check["status"] == "SUCCESS" else f"{check['status']}: {check.get('errorMessage')}"
                if check["status"] != "INFO":
                    checks[scenario, check["id"]] = checks.get((scenario, check["id"])) or error
        return checks

    def lost(self, url: str, revision: str, passed: list[tuple[str, str]]) -> dict[tuple[str, str], str]:
        """The checks of `passed` that fail at this URL."""
        found = self.run(url, revision)
        return {key: why for key in passed if (why := found.get(key, "it did not run")) is not None}


def tools_at(url: str) -> list[str]:
    call = json.loads(standing_alone("", {})[1])
    listing = call | {"method": "tools/list", "params": {"_meta": call["params"]["_meta"]}}
    headers = {"Mcp-Protocol-Version": "2026-07-28", "Mcp-Method": "tools/list"}
    return [
        tool["name"] for tool in HttpClient(url, has_session=False).post(listing, **headers).json()["result"]["tools"]
    ]


@pytest.mark.timeout(1200)
def test_the_proxy_loses_no_check_with_no_tool_and_with_every_tool_fenced(tmp_path: Path) -> None:
    suite = Suite(tmp_path)
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        direct = stack.enter_context(Listening(tmp_path / "server.log", lambda port: [*suite.server, str(port)]))
        every_tool = "".join(f"[tools.{name}]\n" for name in tools_at(direct.url))
        ways = {
            "on stdio, fenced": (every_tool, {"server": suite.server}),
            "behind a URL, fenced": (every_tool, {"url": direct.url}),
            "behind a URL, finished": ("", {"url": direct.url}),
            "behind a URL": ('other_tools = "pass"\n', {"url": direct.url}),
        }
        passed = {}
        for revision, found in zip(AT_LEAST, pool.map(lambda one: suite.run(direct.url, one), AT_LEAST), strict=True):
            passed[revision] = [key for key, why in found.items() if why is None]
            assert len(passed[revision]) >= AT_LEAST[revision]

        def lost_in(way: str) -> list[str]:
            tools, place = ways[way]
            folder = Path(tempfile.mkdtemp(dir=tmp_path))
            with (
                Fence(folder, tools, **place, **log_in_file(folder), **suite.variables) as fence,
                open_door_to(fence) as door,
            ):
                lost = {revision: suite.lost(door.url, revision, passed[revision]) for revision in passed}
            return [f"{way}, {revision}, {key}: {why}" for revision in lost for key, why in lost[revision].items()]

        lost = [line for lines in pool.map(lost_in, rotation.choose(ways, one_in=4)) for line in lines]
    assert not lost, "\n".join(lost)
