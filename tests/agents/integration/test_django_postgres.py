"""The manual's Django site on a real PostgreSQL, which restarts. Its tool, lookup and undo use the ORM."""

import json
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import named_programs
from tests.support.processes.verbs import ROOT, environment
from tests.support.programs.django_desk import FILES
from tests.support.servers.postgres import restartable

POOL_OF_ONE = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
"""A thread that keeps its connection blocks all others."""


@pytest.fixture(scope="module")
def start_postgres():
    with restartable() as start:
        yield start


@contextmanager
def site(folder, database, undo):
    wsgi = named_programs((ROOT / "docs/guides/hosts.md").read_text())["wsgi.py"]
    (folder / "desk").mkdir()
    for name, code in (FILES | {"wsgi.py": wsgi}).items():
        (folder / name).write_text(code)
    variables = environment() | {"EPOCHFENCE_LOG": address(folder), "DJANGO_SETTINGS_MODULE": "desk.settings"}
    variables |= {"DESK_DATABASE": json.dumps(database), "DESK_UNDO": undo}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def get(title):
        print(f"/{title}", file=server.stdin, flush=True)
        return int(server.stdout.readline())

    with subprocess.Popen([sys.executable, "server.py"], cwd=folder, env=variables, **pipes) as server:
        try:
            yield get
        finally:
            server.kill()
            end_processors(folder / "agent.epochfence")


@pytest.mark.parametrize(
    ("options", "undo"),
    [(POOL_OF_ONE, "delete"), ({"CONN_MAX_AGE": None}, "delete"), ({}, "adelete")],
    ids=["pool", "persistent", "async undo"],
)
def test_requests_and_undos_work_after_a_restart(start_postgres, tmp_path, options, undo):
    with ExitStack() as stack:
        with start_postgres() as postgres:
            with postgres.connect() as connection:
                connection.execute("DROP TABLE IF EXISTS desk_ticket; CREATE TABLE desk_ticket (call text, title text)")
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "tester"}
            database |= {"HOST": "127.0.0.1", "PORT": postgres.port, "CONN_HEALTH_CHECKS": True}
            get = stack.enter_context(site(tmp_path, database | options, undo))
            assert [get("done-1"), get("lost-1"), get("failed-1")] == [200, 200, 500]
        with start_postgres() as postgres, postgres.connect() as connection:
            assert [get("done-2"), get("lost-2"), get("failed-2")] == [200, 200, 500]
            titles = [title for (title,) in connection.execute("SELECT title FROM desk_ticket ORDER BY title")]
    assert titles == ["done-1", "done-2", "lost-1", "lost-2"]
