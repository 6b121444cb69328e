"""A real PostgreSQL on this machine, in a directory of its own and on the loopback only: Debian's binaries."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from epochfence.testing.brokers import skip_or_fail
from tests.support.servers.ports import free_port

START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
_POLL_S = 0.05
_UNPRIVILEGED = "postgres"
"""PostgreSQL does not run as root; this user came with it."""


DRIVERS = ("psycopg", "psycopg2", "pg8000")
"""Those without asyncio that people use."""


def engine_of(database: str, driver: str, **options: Any) -> Engine:
    """An engine for what `Postgres.schema` gave, with a driver of one's choice; also with one of asyncio's.

    Each takes the search path in another way, but for the statement.
    """
    url = make_url(database)
    told = str(url.query["options"]).removeprefix("-csearch_path=")
    make = create_async_engine if driver == "asyncpg" else create_engine
    engine: Any = make(url.set(drivername=f"postgresql+{driver}", query={}), **options)

    @event.listens_for(getattr(engine, "sync_engine", engine), "connect")
    def search_in_schema(connection: Any, _record: object) -> None:
        connection.cursor().execute(f"SET search_path TO {told}")
        connection.commit()

    return engine


def losing_answers(database: str, *, every: int) -> Engine:
    """An engine for what `Postgres.schema` gave, whose connections are lost after so many commits of them all: that one
    is made, and its answer does not come."""
    commits = count(1)

    class LosesAnswers(psycopg.Connection[Any]):
        def commit(self) -> None:
            super().commit()
            if next(commits) % every == 0:
                self.close()
                raise psycopg.OperationalError("the connection is lost")

    url = make_url(database)
    where = {"host": url.host, "port": url.port, "user": url.username, "dbname": url.database, **url.query}
    return create_engine("postgresql+psycopg://", creator=lambda: LosesAnswers.connect(**where))


@dataclass(frozen=True)
class Postgres:
    """A server that answers. Anybody on this machine may do anything in it."""

    port: int
    _server: "subprocess.Popen[bytes]"

    def crash(self) -> None:
        """End it at once, without writing down what it has in memory. Does nothing where it has ended."""
        self._server.send_signal(signal.SIGQUIT)
        self._server.wait(STOP_TIMEOUT_S)

    def schema(self) -> str:
        """A new schema, as the URL of SQLAlchemy with psycopg: much cheaper than a database, and as empty."""
        name = f"t{uuid.uuid4().hex[:12]}"
        self._administer(f"CREATE SCHEMA {name}")
        return f"postgresql+psycopg://tester@127.0.0.1:{self.port}/postgres?options=-csearch_path%3D{name}"

    def database(self) -> str:
        """A new database, for who wants to drop it."""
        name = f"t{uuid.uuid4().hex[:12]}"
        self._administer(f"CREATE DATABASE {name}")
        return f"postgresql+psycopg://tester@127.0.0.1:{self.port}/{name}"

    def drop(self, database: str) -> None:
        """Drop what `database` gave, whoever is connected."""
        self._administer(f"DROP DATABASE {database.rpartition('/')[2]} WITH (FORCE)")

    def close_connections(self) -> None:
        """End every connection that is idle, as a firewall or a restart does."""
        self._administer("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE state = 'idle'")

    def connect(self, *, autocommit: bool = False) -> "psycopg.Connection[tuple[object, ...]]":
        """A connection to the database that is always there."""
        return psycopg.connect(
            f"host=127.0.0.1 port={self.port} user=tester dbname=postgres connect_timeout=60", autocommit=autocommit
        )

    def _administer(self, statement: str) -> None:
        with self.connect(autocommit=True) as connection:
            connection.execute(statement.encode())


@contextmanager
def provide() -> Iterator[Postgres]:
    """Start one, and end it. Its data goes with it. Fails, and never skips, where there is no PostgreSQL."""
    with restartable() as start, start() as postgres:
        yield postgres


@contextmanager
def restartable() -> Iterator[Callable[[], AbstractContextManager[Postgres]]]:
    """A function that starts a server, each time with the same data and port."""
    with _directory() as directory:
        _run(
            "initdb", "-D", "data", "-U", "tester", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync", at=directory
        )
        yield partial(_started, directory, free_port())


class Standby:
    """An asynchronous copy of a primary. It lacks what is written while it is stopped."""

    def __init__(self, primary: Postgres, directory: Path) -> None:
        self._directory = directory
        self.port = free_port()
        where = ("-h", "127.0.0.1", "-p", str(primary.port), "-U", "tester")
        _run("pg_basebackup", "-D", "data", "-R", "-c", "fast", "--no-sync", *where, at=directory)

    @contextmanager
    def follow(self) -> Iterator[Postgres]:
        """Start it, and let it copy what comes."""
        with _started(self._directory, self.port) as postgres:
            yield postgres

    @contextmanager
    def take_over(self) -> Iterator[Postgres]:
        """Start it, when its primary is gone, as the new one."""
        with self.follow() as postgres:
            with postgres.connect(autocommit=True) as connection:
                connection.execute("SELECT pg_promote()")
            yield postgres


@contextmanager
def standby_of(primary: Postgres) -> Iterator[Standby]:
    """A copy of what is there now, not started."""
    with _directory() as directory:
        yield Standby(primary, directory)


@contextmanager
def pooled(database: str) -> Iterator[str]:
    """The same database behind PgBouncer: two clients' transactions may run over one connection of the server."""
    pooler = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if pooler is None:
        skip_or_fail("PgBouncer is not installed: Debian's package `pgbouncer`")
    url = make_url(database)
    port = free_port()
    with _directory() as directory:
        settings = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "auth_type": "any"}
        settings |= {"pool_mode": "transaction", "default_pool_size": 3}
        lines = ["[databases]", f"* = host={url.host} port={url.port} user={url.username}", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in settings.items()]
        (directory / "ini").write_text("\n".join(lines))
        with (directory / "log").open("wb") as log:
            server = subprocess.Popen([pooler, "ini"], stdout=log, stderr=log, cwd=directory, **_as_user())
        try:
            _wait_until_ready(Postgres(port, server), server, directory / "log")
            yield url.set(port=port).render_as_string()
        finally:
            server.terminate()
            server.wait(STOP_TIMEOUT_S)


@contextmanager
def _directory() -> Iterator[Path]:
    # Not below pytest's directory: another user cannot reach into that.
    directory = Path(tempfile.mkdtemp(prefix="epochfence-postgres-"))
    try:
        if _as_user():
            shutil.chown(directory, _UNPRIVILEGED, _UNPRIVILEGED)
        yield directory
    finally:
        shutil.rmtree(directory)


def _as_user() -> dict[str, Any]:
    return {"user": _UNPRIVILEGED, "group": _UNPRIVILEGED, "extra_groups": []} if os.geteuid() == 0 else {}


def _run(program: str, *arguments: str, at: Path) -> None:
    done = subprocess.run([_binaries() / program, *arguments], capture_output=True, cwd=at, check=False, **_as_user())
    if done.returncode:
        pytest.fail(f"{program}: {done.stderr.decode('utf-8', 'replace')}", pytrace=False)


@contextmanager
def _started(directory: Path, port: int | None = None) -> Iterator[Postgres]:
    port = port or free_port()
    options = ["-p", str(port), "-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="]
    options += ["-c", "fsync=off"]  # no test loses its power, and the data is thrown away
    log = directory / "log"
    with log.open("wb") as out:
        command = [_binaries() / "postgres", "-D", directory / "data", *options]
        server = subprocess.Popen(command, stdout=out, stderr=out, cwd=directory, **_as_user())
    postgres = Postgres(port, server)
    try:
        _wait_until_ready(postgres, server, log)
        yield postgres
    finally:
        postgres.crash()


def _binaries() -> Path:
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: float(path.parts[4]))
    on_path = shutil.which("postgres")
    if not found and on_path is None:
        pytest.fail("this suite needs PostgreSQL: install Debian's package `postgresql`", pytrace=False)
    return found[-1].parent if found else Path(str(on_path)).resolve().parent


def _wait_until_ready(postgres: Postgres, server: "subprocess.Popen[bytes]", log: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            postgres.connect().close()
        except psycopg.OperationalError:
            if server.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"PostgreSQL did not start:\n{log.read_text('utf-8', 'replace')}", pytrace=False)
            time.sleep(_POLL_S)
        else:
            return
