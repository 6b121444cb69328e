"""The wheel as a stranger gets it: built by way of the sdist, installed with nothing else, used from elsewhere.

An editable install and one from a git address are tried too.
"""

import json
import os
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

import epochfence
from epochfence.testing.brokers import skip_or_fail
from tests.support.logs.file_log import end_processors
from tests.support.processes.tutorial import README_EXAMPLE, assert_output_of_the_readme

pytestmark = [pytest.mark.packaging, pytest.mark.timeout(600)]

REPOSITORY = Path(__file__).parents[3]
SCHEMAS = {path.stem: path.read_text("utf-8") for path in (REPOSITORY / "schemas").glob("*.avsc")}
ALL_SCHEMAS = {f"epochfence/{path.relative_to(REPOSITORY)}" for path in (REPOSITORY / "schemas").rglob("*.avsc")}
ALL_SCHEMAS |= {str(path.relative_to(REPOSITORY / "processor")) for path in (REPOSITORY / "processor").rglob("*.avsc")}
COMPILED = REPOSITORY / "build" / "compiled"
TOPICS = {path.stem: path.read_text("utf-8") for path in (REPOSITORY / "topics").glob("*.yaml")}
ALL_TOPICS = {f"epochfence/{path.relative_to(REPOSITORY)}" for path in (REPOSITORY / "topics").rglob("*.yaml")}

LOAD_DATA = """
import json
from epochfence.wire import data_files as resources
from epochfence.log.topics import load_topic_specs
print(json.dumps({
    "from": resources.__file__,
    "schemas": {name: resources.read_schema_text(name) for name in resources.schema_names()},
    "topics": resources.read_topic_definitions(),
    "specs": list(load_topic_specs()),
}))
"""
IMPORT_ALL = """
import importlib, json, pkgutil, epochfence
names = [m.name for m in pkgutil.walk_packages(epochfence.__path__, "epochfence.")]
missing = {}
for name in names:
    if not name.endswith("__main__"):
        try:
            importlib.import_module(name)
        except ModuleNotFoundError as error:
            missing[name.removeprefix("epochfence.")] = error.name
print(json.dumps({"count": len(names), "missing": missing}))
"""
OF_AN_EXTRA = {
    "agents.fastmcp": "fastmcp",
    "agents.frameworks.fastmcp.background": "mcp",
    "agents.google_adk": "google",
    "agents.frameworks.google_adk.identity": "google",
    "agents.frameworks.google_adk.exclusive_runs": "google",
    "agents.frameworks.google_adk.events": "google",
    "agents.frameworks.google_adk.history": "google",
    "agents.frameworks.google_adk.restoring": "google",
    "agents.langchain": "langchain_core",
    "agents.frameworks.langchain.retries": "langchain_core",
    "agents.frameworks.langchain.tool_replay": "langchain_core",
    "agents.frameworks.langchain.additions": "langchain_core",
    "agents.frameworks.langchain.bookmarks": "langchain_core",
    "agents.frameworks.langchain.history": "langchain_core",
    "agents.frameworks.langchain.invocations": "langchain_core",
    "agents.frameworks.langchain.messages": "langchain_core",
    "agents.frameworks.langchain.model_failures": "langchain_core",
    "agents.frameworks.langchain.replay": "langchain_core",
    "agents.frameworks.langchain.repair": "langchain_core",
    "agents.frameworks.langchain.tool_calls": "langchain_core",
    "agents.frameworks.langchain.turns": "langchain_core",
    "agents.frameworks.langchain.langgraph_runs": "langchain_core",
    "agents.frameworks.langchain.langgraph_streams": "langchain_core",
    "agents.mcp": "mcp",
    "agents.mcp_versions": "mcp",
    "agents.openai_agents": "agents",
    "agents.frameworks.openai_agents.input": "agents",
    "agents.frameworks.openai_agents.items": "agents",
    "agents.frameworks.openai_agents.additions": "agents",
    "agents.frameworks.openai_agents.restorer": "agents",
    "agents.frameworks.openai_agents.missing": "agents",
    "mcp_proxy.transport.listen": "starlette",
    "mcp_proxy.transport.listen_connection": "starlette",
    "mcp_proxy.transport.listen_responses": "starlette",
    "mcp_proxy.transport.listen_sessionless": "starlette",
    "mcp_proxy.transport.listen_sessions": "starlette",
    "mcp_proxy.transport.listen_users": "starlette",
    "mcp_proxy.transport.login": "httpx2",
    "mcp_proxy.transport.oauth_refresh": "httpx2",
    "mcp_proxy.transport.url_exchange": "httpx2",
    "mcp_proxy.transport.url_server": "httpx2",
    "agents.pydantic_ai": "pydantic_ai",
    "agents.frameworks.pydantic_ai.restoring": "pydantic_ai",
    "agents.frameworks.pydantic_ai.edits": "pydantic_ai",
    "agents.frameworks.pydantic_ai.history": "pydantic_ai",
    "agents.frameworks.pydantic_ai.identity": "pydantic_ai",
    "clients.faust": "faust",
    "clients.faust_consumer": "faust",
    "clients.faust_internals": "faust",
    "clients.encryption.sql_keyring": "sqlalchemy",
    "clients.fence_guard": "sqlalchemy",
    "clients.journal.sql": "sqlalchemy",
    "clients.reading.sql_view": "sqlalchemy",
    "clients.sql_transaction": "sqlalchemy",
    "audit.console.server": "uvicorn",
    "serving.api": "fastapi",
    "serving.guard": "starlette",
    "serving.sender": "aiohttp",
    "serving.service": "uvicorn",
    "serving.tool_requests": "aiohttp",
    "engine.process.rocksdb_store": "rocksdict",
    "testing.brokers": "pytest",
    "testing.plugin": "pytest",
}
"""What may not be there without its extra, and the package that it is for."""


class Installed:
    """A virtual environment that has epochfence, and a working directory that has nothing to do with it."""

    def __init__(self, environment: Path, elsewhere: Path) -> None:
        self.environment, self.elsewhere = environment, elsewhere
        elsewhere.mkdir()

    def install(self, *arguments: str) -> None:
        pip = [sys.executable, "-m", "pip", "--python", str(self.environment)]
        self.run(*pip, "install", "--quiet", "--disable-pip-version-check", *arguments)

    def run(self, *command: str) -> str:
        # PYTHONPATH and the like would let this checkout shine through.
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "EPOCHFENCE_"))}
        ended = subprocess.run(
            [self.environment / "bin" / command[0], *command[1:]],
            cwd=self.elsewhere,
            env=clean | {"EPOCHFENCE_COMPILE": "0"},
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built from the sdist, so that both hold. The build's own packages are those of this environment: no network."""
    out = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(out), str(REPOSITORY)]
    # Interpreted, so that it is quick. What a compiled one holds is seen below, and run by the integration suite.
    variables = {**os.environ, "EPOCHFENCE_COMPILE": "0"}
    built = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False, env=variables)
    assert built.returncode == 0, built.stdout + built.stderr
    (path,) = out.glob("*.whl")
    return path


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installed:
    """The wheel with what it says it needs and no extra: what is missing from its dependencies is missing here."""
    place = tmp_path_factory.mktemp("installed")
    venv.create(place / "environment")
    made = Installed(place / "environment", place / "elsewhere")
    made.install("--no-compile", "--constraint", str(REPOSITORY / "constraints" / "main.txt"), str(wheel))
    return made


def with_the_packages_of_this_environment(place: Path, *what: str) -> Installed:
    """An install that needs no network."""
    venv.create(place / "environment")
    made = Installed(place / "environment", place / "elsewhere")
    (site_packages,) = (place / "environment").glob("lib/python*/site-packages")
    # A plain path in a .pth: the .pth files in there, that of this checkout among them, are not followed.
    (site_packages / "dependencies.pth").write_text(f"{Path(pytest.__file__).parents[1]}\n")
    made.install("--no-deps", "--no-build-isolation", "--ignore-installed", *what)
    return made


@pytest.fixture(scope="module")
def editable(tmp_path_factory: pytest.TempPathFactory) -> Installed:
    return with_the_packages_of_this_environment(tmp_path_factory.mktemp("editable"), "--editable", str(REPOSITORY))


@pytest.fixture(scope="module")
def from_git(tmp_path_factory: pytest.TempPathFactory) -> Installed:
    """The newest commit, with an extra, in the form that docs/guides/install.md gives."""
    if not (REPOSITORY / ".git").exists():
        skip_or_fail("not a git checkout")
    address = f"epochfence[console] @ git+file://localhost{REPOSITORY}"
    return with_the_packages_of_this_environment(tmp_path_factory.mktemp("git"), "--no-compile", address)


def test_the_only_top_level_name_is_epochfence(wheel: Path) -> None:
    tops = {name.split("/")[0] for name in zipfile.ZipFile(wheel).namelist()}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"epochfence"}


def test_the_wheel_has_the_data_and_no_tests(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    assert {name for name in names if name.endswith(".avsc")} == ALL_SCHEMAS
    assert {name for name in names if name.endswith(".yaml")} == ALL_TOPICS
    assert {"epochfence/py.typed", "epochfence/broker/pom.xml", "epochfence/broker/log4j2.properties"} <= names
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert not [name for name in names if "test" in name.split("/") or name.endswith(".pyc")]


def test_the_wheel_has_every_module_of_the_checkout(wheel: Path) -> None:
    package = REPOSITORY / "processor" / "epochfence"
    modules = {f"epochfence/{path.relative_to(package)}" for path in package.rglob("*.py")}
    assert modules <= set(zipfile.ZipFile(wheel).namelist())


def test_a_compiled_wheel_adds_machine_code_for_this_machine_and_no_other_name() -> None:
    if not COMPILED.exists():
        skip_or_fail("`make compiled` was not run")
    (information,) = COMPILED.glob("epochfence-*.dist-info")
    machine_code = list(COMPILED.rglob("*.so"))
    if machine_code:
        assert "Tag: py3-none-any" not in (information / "WHEEL").read_text()
        assert {path.relative_to(COMPILED).parts[0] for path in machine_code} == {"epochfence"}
    assert {path.name for path in COMPILED.iterdir() if path.name[0] != "."} == {"epochfence", "bin", information.name}


@pytest.mark.parametrize("kind", ["installed", "editable"])
def test_schemas_and_topics_load_from_wherever_it_is_installed(kind: str, request: pytest.FixtureRequest) -> None:
    made: Installed = request.getfixturevalue(kind)
    loaded = json.loads(made.run("python", "-c", LOAD_DATA))
    assert loaded["schemas"] == SCHEMAS
    assert loaded["topics"] == TOPICS
    assert set(loaded["specs"]) == set(TOPICS)
    assert Path(loaded["from"]).is_relative_to(REPOSITORY if kind == "editable" else made.environment)


def test_an_editable_install_leaves_no_copy_that_could_grow_old(editable: Installed) -> None:
    assert not list(editable.environment.glob("lib/python*/site-packages/epochfence"))


def test_every_module_imports_with_no_extra_installed(installed: Installed) -> None:
    found = json.loads(installed.run("python", "-c", IMPORT_ALL))
    assert found["count"] > 30
    assert found["missing"] == OF_AN_EXTRA


@pytest.mark.parametrize("kind", ["installed", "editable"])
def test_the_command_is_there(kind: str, request: pytest.FixtureRequest) -> None:
    made: Installed = request.getfixturevalue(kind)
    version = f"epochfence {epochfence.__version__} (hot path interpreted)\n"
    assert made.run("epochfence", "--version") == version
    assert made.run("python", "-m", "epochfence", "--version") == version
    assert "apply" in made.run("epochfence", "topics", "--help")


@pytest.mark.parametrize("kind", ["installed", "from_git"])
def test_the_example_of_the_readme_runs_outside_the_checkout(kind: str, request: pytest.FixtureRequest) -> None:
    made: Installed = request.getfixturevalue(kind)
    place = made.run("python", "-c", "import epochfence; print(epochfence.__file__, end='')")
    assert Path(place).is_relative_to(made.environment)
    try:
        assert_output_of_the_readme(made.run("python", "-c", README_EXAMPLE))
    finally:
        end_processors(made.elsewhere / "seats.epochfence")


def test_a_type_checker_finds_the_types_of_the_installed_package(installed: Installed) -> None:
    """Without `py.typed`, or with lazy names that only exist at run time, the wrong argument would pass."""
    program = "from epochfence import Fence\nFence.open([], journal=12)  # type: ignore[arg-type]"
    python = str(installed.environment / "bin" / "python")
    installed.run(sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "-c", program)


def test_the_installed_version_is_the_modules(installed: Installed) -> None:
    version = "from importlib.metadata import version; print(version('epochfence'))"
    assert installed.run("python", "-c", version).strip() == epochfence.__version__
