"""The programs of docs/guides/http.md and examples/http, in TypeScript and in Go. Only their ports are changed."""

import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager

import httpx
import pytest

from tests.support.logs.file_log import end_processors
from tests.support.markdown import all_blocks, blocks
from tests.support.mcp_peers.node_packages import packages
from tests.support.processes.verbs import ROOT, environment
from tests.support.servers.cluster import skip_or_fail
from tests.support.servers.ports import free_port_pair
from tests.support.servers.serve import TOKEN, Served
from tests.support.waiting import until

GUIDE = (ROOT / "docs/guides/http.md").read_text("utf-8")
EXAMPLES = ROOT / "examples/http"
FILES = {
    name: rest
    for _, text in all_blocks(GUIDE)
    for name, _, rest in [text.lstrip("/# ").partition("\n")]
    if name.endswith((".mts", ".toml"))
}
VARIABLES = environment() | {"EPOCHFENCE_HTTP_TOKEN": TOKEN, "GOTOOLCHAIN": "local", "GOTELEMETRY": "off"}


def test_the_guide_shows_the_examples_and_each_is_short():
    for path in (EXAMPLES / "tools.toml", *EXAMPLES.glob("typescript/*.mts")):
        assert FILES[path.name] == path.read_text()
    programs = [*EXAMPLES.rglob("*.mts"), *EXAMPLES.rglob("*.go")]
    assert [len(path.read_text().splitlines()) < 40 for path in programs] == [True] * 4


@pytest.fixture
def ports(tmp_path):
    first_port = free_port_pair()
    ports = first_port, first_port + 1
    shutil.copytree(EXAMPLES / "go", tmp_path, dirs_exist_ok=True)
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
        path.write_text(path.read_text().replace("3000", str(ports[0])).replace("8080", str(ports[1])))
    yield ports
    end_processors(tmp_path / "calls.epochfence")


@contextmanager
def running(folder, ports, *tool_command):
    with ExitStack() as stack, (folder / "tool.log").open("w") as log:
        tool = stack.enter_context(subprocess.Popen(tool_command, cwd=folder, stdout=log, stderr=log))
        stack.callback(tool.kill)
        until(lambda: is_listening(ports[0]))
        yield stack.enter_context(
            Served(folder / "tools.toml", port=ports[1], EPOCHFENCE_LOG=f"file:{folder}/calls.epochfence")
        )
    assert (folder / "tool.log").read_text().count("released a seat") == 1


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def run(folder, *command):
    return subprocess.check_output(command, cwd=folder, env=VARIABLES, text=True, timeout=280)


@pytest.mark.alone
def test_typescript_undoes_the_late_write_and_gets_a_generated_client(tmp_path, ports):
    (tmp_path / "node_modules").symlink_to(packages("serve") / "node_modules")
    node = ("node", "--import", "tsx")
    with running(tmp_path, ports, *node, "tool.mts") as served:
        assert [run(tmp_path, *node, "planner.mts")] == blocks(GUIDE, "text")
        assert httpx.get(f"http://127.0.0.1:{ports[0]}", trust_env=False).json() == [12]
        run(
            tmp_path,
            "node_modules/.bin/openapi-typescript",
            f"{served.url}/openapi.json",
            "--output",
            "epochfence.d.ts",
        )
        assert run(tmp_path, *node, "typed.mts") == "done\n"
    strict = ("--strict", "--noEmit", "--skipLibCheck", "--module", "nodenext", "--target", "es2022")
    run(tmp_path, "node_modules/.bin/tsc", *strict, "tool.mts", "planner.mts", "typed.mts")


@pytest.mark.alone
def test_go_undoes_the_late_write(tmp_path, ports):
    if shutil.which("go") is None:
        skip_or_fail("there is no Go")
    run(tmp_path, "go", "build", "-o", "bin/", "./...")
    with running(tmp_path, ports, "bin/tool"):
        printed = run(tmp_path, "bin/planner").splitlines()
    assert printed == ['order-1 done {"seat":12}', 'order-2 failed "the seat is taken"', "order-3 undone null"]
