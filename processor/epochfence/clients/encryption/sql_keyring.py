"""A keyring in a database server, for replicas on several machines. It needs the extra `sql`."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from sqlalchemy import create_engine, inspect, make_url, text
from sqlalchemy.exc import ArgumentError, IntegrityError, ProgrammingError, SQLAlchemyError

from epochfence.clients.encryption.keyring import TABLE, Keyring
from epochfence.clients.encryption.wrapping import KeyWrapper
from epochfence.errors import KeyringError, UsageError

_LIBPQ_TIMEOUTS = {"connect_timeout": "4", "tcp_user_timeout": "10000", "keepalives_idle": "10"}
"""Without them, a request to a server that has vanished would hold its thread for many minutes."""


class SqlKeyring(Keyring):
    def __init__(self, address: str, wrapper: KeyWrapper | None = None) -> None:
        try:
            url = make_url(address)
            name = url.set(query={}).render_as_string(hide_password=True)
            if url.get_driver_name().startswith("psycopg"):
                url = url.set(query={**_LIBPQ_TIMEOUTS, **url.query})
            self._engine = create_engine(url, pool_pre_ping=True, hide_parameters=True)
        except (ArgumentError, ValueError):
            raise UsageError(
                "the setting `keyring` must be a file or an SQLAlchemy URL, such as postgresql+psycopg://USER@HOST/keys"
            ) from None
        except ImportError as error:
            raise UsageError(f"the keyring's database driver is not installed: {error}") from None
        super().__init__(name, wrapper)

    def close(self) -> None:
        self._engine.dispose()

    def _create(self) -> None:
        try:
            super()._create()
        except KeyringError:
            if self._is_absent():  # otherwise another process was first
                raise

    def _run(self, statement: str, values: dict[str, object]) -> Sequence[Sequence[Any]]:
        with self._engine.begin() as connection:
            result = connection.execute(text(statement), values)
            return result.all() if result.returns_rows else []

    def _execute(self, statement: str, **values: object) -> Sequence[Sequence[Any]]:
        try:
            try:
                return self._run(statement, values)
            except ProgrammingError:
                if not statement.startswith("CREATE") and self._is_absent():
                    raise self.build_absent_error() from None
                return self._run(statement, values)  # another process may have created the table meanwhile
        except IntegrityError:
            return []
        except SQLAlchemyError as error:
            why = str(getattr(error, "orig", None) or type(error).__name__).partition("\n")[0]  # a detail quotes rows
            raise KeyringError(f"the keyring {self.name} cannot be used: {why}") from None

    def _is_absent(self) -> bool:
        with suppress(SQLAlchemyError):
            return not inspect(self._engine).has_table(TABLE)
        return False
