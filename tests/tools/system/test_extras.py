"""Who uses what an extra brings, and has not installed it, is told the command that does."""

import re
import subprocess
import sys

import pytest

from epochfence.errors import format_install_command

OF_AN_EXTRA = {
    "epochfence.agents.fastmcp": ("fastmcp", "fastmcp"),
    "epochfence.agents.google_adk": ("google", "google-adk"),
    "epochfence.agents.langchain": ("langchain", "langchain"),
    "epochfence.agents.mcp": ("mcp", "mcp"),
    "epochfence.agents.openai_agents": ("agents", "openai-agents"),
    "epochfence.agents.pydantic_ai": ("pydantic_ai", "pydantic-ai"),
    "epochfence.mcp_proxy.transport.url_server": ("httpx2", "mcp-http"),
    "epochfence.clients.faust": ("faust", "faust"),
    "epochfence.clients.fence_guard": ("sqlalchemy", "sql"),
    "epochfence.clients.journal.sql": ("sqlalchemy", "sql"),
    "epochfence.clients.reading.sql_view": ("sqlalchemy", "sql"),
    "epochfence.clients.sql_transaction": ("sqlalchemy", "sql"),
    "epochfence.engine.process.rocksdb_store": ("rocksdict", "store"),
}


WITHOUT = """
import sys

class Without:
    def find_spec(self, name, path=None, target=None):
        if name == {package!r}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Without())
"""


def raised_without(package: str, statement: str) -> str:
    """The last line of the traceback where the package is not there."""
    program = WITHOUT.format(package=package) + statement
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ran.returncode == 1, ran
    return ran.stderr.splitlines()[-1]


@pytest.mark.parametrize("module", OF_AN_EXTRA)
def test_a_module_names_the_extra_that_it_needs(module: str) -> None:
    package, extra = OF_AN_EXTRA[module]
    command = format_install_command(extra)
    said = f"ModuleNotFoundError: {package} is not installed: this needs the extra `{extra}`: {command}"
    assert raised_without(package, f"import {module}") == said


@pytest.mark.parametrize("name", ["FenceGuard", "FencedOffError", "SqlJournal"])
def test_names_that_need_a_database_are_there_beside_the_others(name: str) -> None:
    statement = f"from epochfence.clients import {name}"
    assert raised_without("sqlalchemy", statement).endswith(format_install_command("sql"))
    subprocess.run([sys.executable, "-c", statement], check=True)


@pytest.mark.parametrize(
    ("package", "extra", "statement"),
    [
        ("starlette", "console", "from epochfence.cli.console import console; console()"),
        ("obstore", "backup", "from epochfence.audit.backups.stores import open_store; open_store('s3://backups/log')"),
        ("authlib", "registry", "from epochfence.wire.registry import _open_client; _open_client([], 1)"),
    ],
)
def test_an_extra_that_a_subcommand_needs_is_a_usage_error(package: str, extra: str, statement: str) -> None:
    said = f"UsageError: {package} is not installed: this needs the extra `{extra}`: {format_install_command(extra)}"
    assert raised_without(package, statement).endswith(said)


def test_a_name_that_there_is_not() -> None:
    assert "cannot import name 'FenceGard'" in raised_without("none", "from epochfence.clients import FenceGard")


def test_the_command_for_an_extra_names_its_packages() -> None:
    assert re.fullmatch(
        r"pip install 'aiokafka\[lz4\][<>=,.\d]+' 'faust-streaming[<>=,.\d]+' 'mode-streaming[<>=,.\d]+'",
        format_install_command("faust"),
    )


def test_without_metadata_the_command_installs_from_a_checkout(monkeypatch) -> None:
    monkeypatch.setattr(sys, "path", [])
    command = format_install_command("sql")
    assert command == "EPOCHFENCE_COMPILE=0 pip install '.[sql]' in a checkout of epochfence"
