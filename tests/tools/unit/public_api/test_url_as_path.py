"""No command, setting or public function takes a URL for a local path. New ones are found by walking them."""

import asyncio
import inspect
import re
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest
import typer
from typer.main import get_command
from typer.testing import CliRunner

from epochfence import Fence
from epochfence.audit import write_pages
from epochfence.broker import LocalBroker
from epochfence.cli.main import app
from epochfence.clients import FileJournal
from epochfence.errors import UsageError
from epochfence.log.file.paths import default_log_path, resolve_log_path
from epochfence.mcp_proxy.state_directory import get_logins_directory
from epochfence.public import PUBLIC_API
from epochfence.settings import Settings, load_settings
from epochfence.testing import Trace

URLS = [
    "s3://bucket/calls",
    "gs://bucket",
    "az://container/calls",
    "https://127.0.0.1:9/calls",
    "file:///calls",
    "S3://bucket/calls",
    "s3:/bucket/calls",  # after pathlib or os.path.normpath
    "s3:bucket/calls",  # as rclone writes it
    "s3:///calls",  # after an empty $BUCKET
    " s3://bucket/calls",
    "postgresql+psycopg://ada:secret@127.0.0.1:9/journal",
    "simplecache::s3://bucket/calls",
    "ada@server:/calls",
]
PATHS = ["./s3:/bucket", "./s3://bucket", "C:/calls", "C:\\calls", "calls:2027", "2027-01-04T10:00/calls", "a/s3:/b"]
TAKE_A_LOCATION = {"backup", "import", "--from"}
"""These commands' arguments, and this option, also accept the URL of an object store."""


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def walk_commands(group, names=()):
    context = typer.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if hasattr(command, "list_commands"):
            yield from walk_commands(command, (*names, name))
        else:
            yield " ".join((*names, name)), command


def is_option(parameter):
    return parameter.param_type_name == "option"


def walk_path_parameters():
    for name, command in walk_commands(get_command(app)):
        declared = inspect.signature(command.callback).parameters
        for parameter in command.params:
            is_path = "pathlib" in str(declared[parameter.name].annotation)
            is_named_like_one = parameter.metavar and re.search(r"(dir|directory|file|folder|path)$", parameter.name)
            if not (is_path or is_named_like_one or re.search("FILE|DIR|^PATH", parameter.metavar or "")):
                continue
            if (parameter.opts[0] if is_option(parameter) else name) not in TAKE_A_LOCATION:
                yield pytest.param(command, parameter, id=f"{name} {parameter.opts[0]}")


def is_command_started(command, parameter, value, monkeypatch):
    """Parse a line with this value. The command's body is replaced, because it may start a broker or run for ever."""
    started = []
    signature = inspect.signature(command.callback)
    monkeypatch.setattr(command, "callback", lambda **arguments: started.append(arguments))
    command.callback.__signature__ = signature
    words = []
    for other in command.params:
        if other is parameter or other.required:
            word = value if other is parameter else "bash"  # valid for every required argument
            words.append(f"{other.opts[0]}={word}" if is_option(other) else word)
    command.main(words, "epochfence", standalone_mode=False)
    return bool(started)


@pytest.mark.parametrize(("command", "parameter"), list(walk_path_parameters()))
def test_a_command_refuses_a_url_before_it_starts(command, parameter, monkeypatch):
    for url in URLS:
        if url.startswith("https:") and "URL" in parameter.metavar:  # an MCP server
            assert is_command_started(command, parameter, url, monkeypatch)
            continue
        with pytest.raises(UsageError, match=r"local path, (not a|or a server by its .*) URL") as raised:
            is_command_started(command, parameter, url, monkeypatch)
        assert "secret" not in str(raised.value)
    for path in PATHS:
        assert is_command_started(command, parameter, path, monkeypatch)


def run(*words):
    return CliRunner().invoke(app, words, prog_name="epochfence")


def test_each_value_of_a_repeated_option_is_checked():
    result = run("archive", "old", "--older-than=9d", "--without-bodies", "--journal=s3://a/b", "--journal=b")
    assert "--journal takes a local path, not a URL" in str(result.exception)


def test_the_error_says_how_to_keep_a_folder_that_an_earlier_release_wrote():
    words = "archive", "s3://bucket/calls", "--older-than=90d", "--apply"
    assert "Do not delete" not in str(run(*words).exception)
    Path("s3:/bucket/calls").mkdir(parents=True)
    assert f"Do not delete the local directory {Path.cwd()}/s3:" in str(run(*words).exception)


def test_a_directory_that_looks_like_a_url_is_reached_with_a_dot():
    Path("s3:/bucket").mkdir(parents=True)
    FileJournal("./s3:/bucket/a").close()
    FileJournal(Path("./s3:/bucket/b")).close()  # pathlib drops the dot
    assert run("broker", "stop", "--directory=./gs:/bucket").exit_code == 0
    assert {"a", "b"} <= {path.name for path in Path("s3:/bucket").iterdir()}
    assert resolve_log_path("file:./s3:/bucket/log") == Path.cwd() / "s3:/bucket/log"
    settings = load_settings(store_directory="./az:/store")
    assert Settings(**settings.model_dump()).store_directory == Path.cwd() / "az:/store"


@pytest.mark.parametrize("url", URLS)
def test_a_setting_refuses_a_url(url, monkeypatch):
    names = [name for name, field in Settings.model_fields.items() if "Path" in str(field.annotation)]
    assert "store_directory" in names
    for name in names:
        with monkeypatch.context() as patch:
            patch.setenv(f"EPOCHFENCE_{name.upper()}", url)
            with pytest.raises(UsageError, match="not a URL") as raised:
                load_settings()
        assert "secret" not in str(raised.value)
    with pytest.raises(UsageError, match="not a URL"):
        resolve_log_path(f"file:{url}")


def test_a_file_log_may_be_written_as_a_file_url(tmp_path):
    assert resolve_log_path(f"file://{tmp_path}/log") == tmp_path / "log"


@pytest.mark.parametrize(
    ("variable", "use"),
    [
        ("EPOCHFENCE_CONFIG", load_settings),
        ("EPOCHFENCE_BROKER_DIR", LocalBroker),
        ("XDG_DATA_HOME", default_log_path),
        ("XDG_STATE_HOME", get_logins_directory),
    ],
)
def test_a_variable_refuses_a_url(variable, use, monkeypatch):
    monkeypatch.setenv(variable, "s3://bucket/a")
    with pytest.raises(UsageError, match=f"{variable} takes a local path, not a URL"):
        use()


async def open_fence(journal):
    async with Fence.open([], connection="file:log", journal=journal):
        pass


PYTHON_USES = {
    "Fence.open journal": lambda url: asyncio.run(open_fence(url)),
    "FileJournal path": FileJournal,
    "LocalBroker directory": LocalBroker,
    "Trace.read path": Trace.read,
    "Trace.write path": lambda url: Trace("empty", ()).write(url),
    "write_pages file": lambda url: write_pages(None, None, url),
    "write_pages timelines": lambda url: write_pages(None, None, Path("report.html"), url),
}


def walk_public_functions():
    for module, names in PUBLIC_API.items():
        if module.startswith("epochfence.agents.") or module.endswith(".faust"):  # frameworks take seconds to import
            continue
        for name in names.split():
            value = getattr(import_module(module), name)
            if value is not Settings and not hasattr(value, "_fields"):  # a named tuple opens nothing
                yield name, value
            if inspect.isclass(value):
                yield from ((f"{name}.{key}", getattr(value, key, None)) for key in vars(value) if key[0] != "_")


def test_every_public_argument_that_is_a_path_is_tried():
    found = set()
    for name, function in walk_public_functions():
        with suppress(TypeError, ValueError):  # not a function
            parameters = inspect.signature(function).parameters.values()
            found |= {f"{name} {each.name}" for each in parameters if re.search(r"\bPath(Like)?\b", str(each))}
    found.remove("open_export directory")  # it also takes the URL of a backup
    assert found - {"RunningBroker directory", "RunningBroker clients"} == set(PYTHON_USES)


@pytest.mark.parametrize("use", PYTHON_USES.values(), ids=PYTHON_USES)
@pytest.mark.parametrize("kind", [str, Path])
def test_a_public_function_refuses_a_url_and_writes_nothing(use, kind):
    with pytest.raises(UsageError, match="local path, not a URL"):
        use(kind("sqlite:///calls"))
    assert list(Path().iterdir()) == []
