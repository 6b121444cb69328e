"""A verb imports what it needs, and no more: a processor starts in a moment, whatever else the program can do."""

import json
import os
import pwd
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from epochfence.cli.main import COMMAND_GROUPS, GROUP_BY_COMMAND, app
from epochfence.operations import resolving
from tests.support.logs.file_clock import FastLog
from tests.support.processes.verbs import command_line, environment

pytestmark = pytest.mark.cold_start

CLUSTERS = ("confluent_kafka", "fastavro", "yaml", "epochfence.settings", "asyncio")
OF_A_WORKER = ("prometheus_client", "epochfence.engine.task")
"""A worker begins its imports when the parent has ended its own."""
UNNEEDED = {
    "run": (*OF_A_WORKER, "epochfence.simulation", "epochfence.demo", "epochfence.audit", "epochfence.clients"),
    "send": ("prometheus_client", "epochfence.simulation", "epochfence.demo", "epochfence.audit"),
    "decisions": ("prometheus_client", "epochfence.simulation", "epochfence.demo", "epochfence.audit"),
    "topics": ("prometheus_client", "epochfence.clients"),
    "fold": (*CLUSTERS, "rich", "structlog", "epochfence.wire.codec", "epochfence.demo", "epochfence.audit"),
    "simulate": (*CLUSTERS, "rich", "structlog", "epochfence.wire.codec", "epochfence.demo", "epochfence.audit"),
}

FOLD = """
import gc, sys
from epochfence.cli.main import main

class Input:
    @property
    def buffer(self):
        print("collects", gc.isenabled())
        return []

sys.argv, sys.stdin = ["epochfence", "fold"], Input()
main()
"""


def said(program: str) -> str:
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, env=environment(), check=True)
    return done.stdout.decode()


@pytest.mark.parametrize("verb", UNNEEDED)
def test_a_verb_does_not_import_the_others(verb: str) -> None:
    # The way of main(): the verb's module alone. Its --help would add rich, for the page.
    modules = set(said(f"import sys, epochfence.cli.main, epochfence.cli.{verb}; print(*sys.modules)").split())
    assert f"epochfence.cli.{verb}" in modules
    found = [module for module in modules if f"{module}.".startswith(tuple(f"{name}." for name in UNNEEDED[verb]))]
    assert found == []


def test_a_timeline_of_a_file_imports_neither_kafka_nor_the_rest_of_the_audit(tmp_path: Path) -> None:
    with FastLog(tmp_path / "log") as log:
        log.calls(["7"])
    words = ["--log", f"file:{log.path}", "audit", "timeline", "7"]
    program = f"import sys; from epochfence.cli.main import app; app({words}, standalone_mode=False)"
    printed = said(f"{program}; print(*sys.modules)").split()
    assert "COMMIT." in printed
    of_audit = {f"epochfence.audit.{name}" for name in ("what_if", "export_manifest", "verification.verifier")}
    assert {"confluent_kafka", "asyncio", "yaml", "jinja2", *of_audit} & set(printed) == set()


def test_the_module_what_if_does_not_hide_the_function() -> None:
    assert said("from epochfence.audit import Change, what_if; print(type(what_if).__name__)") == "function\n"


@pytest.mark.parametrize("module", ["engine.process.acl_wait", "engine.process.status_server", "engine.file.run"])
def test_a_deciding_process_does_not_import_the_other_verbs(module: str) -> None:
    modules = said(f"import sys, epochfence.{module}; print(*sys.modules)").split()
    others = tuple(f"{name}." for name in UNNEEDED["run"] if name not in OF_A_WORKER)
    assert [name for name in modules if f"{name}.".startswith(others)] == []


def test_the_processor_of_a_file_imports_no_settings_and_no_kafka() -> None:
    modules = said("import sys, epochfence.engine.file.background; print(*sys.modules)").split()
    assert {"pydantic", "yaml", "confluent_kafka"} & set(modules) == set()


def test_the_list_of_subcommands_imports_none_and_has_their_own_summaries() -> None:
    program = "from epochfence.cli.main import app; app(['--help'], standalone_mode=False)"
    modules = said(f"import sys; {program}; print(*sys.modules)").split()
    assert [verb for verb in GROUP_BY_COMMAND if f"epochfence.cli.{verb}" in modules] == []
    commands = typer.main.get_command(app)
    for verb, group in GROUP_BY_COMMAND.items():
        assert COMMAND_GROUPS[group][verb] == commands.get_command(None, verb).help.partition("\n\n")[0]


def test_the_garbage_collector_is_on_again_while_a_verb_runs() -> None:
    """A processor that never collected its garbage would grow for ever."""
    assert said(FOLD) == "collects True\n"


# ---- what every verb has -----------------------------------------------------------------------------------------

CALL = b'{"type":"tool_call","call_id":"7","tool":"x","timeout_ms":5,"arguments":"more than ten bytes"}\n'


def run_in(
    directory: Path, *arguments: str, stdin: bytes = b"", **variables: str
) -> "subprocess.CompletedProcess[bytes]":
    return subprocess.run(
        command_line(*arguments),
        input=stdin,
        cwd=directory,
        env={**environment(), **variables},
        capture_output=True,
        timeout=60,
        check=False,
    )


def test_the_settings_file_can_be_named_before_and_after_every_verb(tmp_path: Path) -> None:
    (tmp_path / "set here.toml").write_text("max_body_bytes = 10\n")
    (tmp_path / "epochfence.toml").write_text("max_body_bytes = 11\n")
    named = ("--config", "set here.toml")
    folded = [
        run_in(tmp_path, "fold", *named, stdin=CALL),
        run_in(tmp_path, *named, "fold", stdin=CALL),
        run_in(tmp_path, "fold", stdin=CALL, EPOCHFENCE_CONFIG="set here.toml"),
        run_in(tmp_path, "fold", stdin=CALL),
    ]
    assert [json.loads(ended.stdout)["reason"] for ended in folded] == ["OVERSIZED"] * 4
    free = run_in(tmp_path, "fold", "--max-body-bytes", "99", *named, stdin=CALL)
    assert json.loads(free.stdout)["reason"] == "NONE"
    for verb in (["fold"], ["topics", "check"], ["audit", "report"], ["doctor"]):
        wrong = run_in(tmp_path, *verb, "--config=missing.toml")
        assert (wrong.returncode, wrong.stderr) == (
            2,
            b"epochfence: cannot read missing.toml: No such file or directory. "
            b"--config or EPOCHFENCE_CONFIG must name a settings file, such as ./epochfence.toml\n",
        )


def test_a_trace_of_ones_own_obeys_the_settings_and_the_built_in_ones_do_not(tmp_path: Path) -> None:
    (tmp_path / "epochfence.toml").write_text("max_body_bytes = 10\n")
    (tmp_path / "mine.jsonl").write_bytes(CALL)
    mine = run_in(tmp_path, "simulate", "--trace-file", "mine.jsonl")
    assert b"the call never opened: arguments has 19 bytes: more than max_body_bytes, which is 10" in mine.stdout
    assert run_in(tmp_path, "simulate", "--all").returncode == 0


def test_a_tilde_is_the_home_directory_where_no_shell_sees_to_it(tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    (home / "mine.jsonl").write_bytes(CALL)
    ended = run_in(tmp_path, "simulate", "--trace-file=~/mine.jsonl", HOME=str(home))
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_every_verb_takes_a_settings_file() -> None:
    """Twice: some verbs' commands are made once for all calls."""
    for _ in range(2):
        verbs = typer.main.get_command(app)
        found = list(leaves(verbs))
        assert len(found) > len(GROUP_BY_COMMAND)
        for command in found:
            assert [parameter.name for parameter in command.params].count("config") == 1, command.name


def leaves(command: Any) -> Iterator[Any]:
    below = command.list_commands(None) if hasattr(command, "list_commands") else []
    for name in below:
        yield from leaves(command.get_command(None, name))
    if not below:
        yield command


def test_a_user_id_without_a_name_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a container that runs under any user id."""

    def nobody(uid: int) -> None:
        raise KeyError(f"getpwuid(): uid not found: {uid}")

    for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", nobody)
    assert resolving.get_user_name() == f"with the user id {os.getuid()}"


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["audit", "verify", "--from", ".", "--log", "file:a.epochfence"], b"--log"),
        (["simulate", "--policies", "--calls", "1", "--rules-version", "1"], b"--rules-version"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(arguments: list[str], named: bytes, tmp_path: Path) -> None:
    refused = run_in(tmp_path, *arguments)
    assert refused.returncode == 2
    assert named in refused.stderr
