"""The *keyring*: a table outside the log, with one row for each tenant's key. Every method blocks.

A row is only ever inserted if absent, so racing processes agree on a tenant's key. An erased row stays, without its
secret, so that nobody makes the tenant a new key, under which its old payments would be unknown.

Any failure raises KeyringError, whose message has neither a key nor a password.
"""

import base64
import hashlib
import os
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.clients.encryption.data_key import COMMON, SECRET_BYTES, KeyState, derive_key_id
from epochfence.clients.encryption.wrapping import KeyWrapper
from epochfence.errors import EpochfenceError, KeyringError, MissingKeyError

TABLE = "epochfence_keys"
_CREATE = f"""CREATE TABLE IF NOT EXISTS {TABLE} (
    tenant_digest VARCHAR(64) PRIMARY KEY, tenant TEXT NOT NULL, id VARCHAR(12) NOT NULL UNIQUE,
    state VARCHAR(16) NOT NULL, secret TEXT, is_wrapped INTEGER NOT NULL, changes INTEGER NOT NULL)"""
_SELECT = f"SELECT id, tenant, state, secret, is_wrapped FROM {TABLE}"
_INSERT = f"INSERT INTO {TABLE} VALUES (:digest, :tenant, :id, :state, :secret, :is_wrapped, 0)"
_UPDATE = f"UPDATE {TABLE} SET"
_SELECT_REVISION = f"""SELECT (SELECT id FROM {TABLE} WHERE tenant_digest = :digest), COUNT(*), SUM(changes)
    FROM {TABLE}"""
_BUSY_TIMEOUT_S = 4.0


class StoredKey(NamedTuple):
    id: str
    tenant: str
    state: KeyState
    secret: str | None
    """In base64. None once it is erased."""
    is_wrapped: bool

    def __repr__(self) -> str:
        return f"StoredKey({self.id}, {self.state})"


class Revision(NamedTuple):
    """Tells by one query whether any row that was read earlier may have changed."""

    common_key_id: str | None
    key_count: int
    change_count: int

    def only_adds_to(self, earlier: "Revision") -> bool:
        return self._replace(key_count=earlier.key_count) == earlier and self.key_count >= earlier.key_count


class Keyring(ABC):
    def __init__(self, name: str, wrapper: KeyWrapper | None) -> None:
        self.name = name
        """For messages."""
        self.wrapper = wrapper

    @abstractmethod
    def _execute(self, statement: str, **values: object) -> Sequence[Sequence[Any]]:
        """Run one statement in a transaction. A violated constraint changes nothing, and is no error.

        Raises MissingKeyError if the keyring does not exist.
        """

    def initialize(self) -> None:
        """Create the keyring, unless it exists."""
        try:
            self.fetch_revision()
        except MissingKeyError:
            self._create()

    def _create(self) -> None:
        self._execute(_CREATE)

    def close(self) -> None:  # noqa: B027 - a file is not kept open
        """Release the connections."""

    def build_absent_error(self) -> MissingKeyError:
        return MissingKeyError(f"the keyring {self.name} does not exist. Check the setting `keyring`, or restore it")

    # ---- reading -----------------------------------------------------------------------------------------------------

    def fetch_revision(self) -> Revision:
        [(common_key_id, key_count, change_count)] = self._execute(_SELECT_REVISION, digest=_digest(COMMON))
        return Revision(common_key_id, key_count, int(change_count or 0))

    def find(self, tenant: str) -> StoredKey | None:
        return next(iter(self._select("WHERE tenant_digest = :digest", digest=_digest(tenant))), None)

    def find_by_id(self, key_id: str) -> StoredKey | None:
        return next(iter(self._select("WHERE id = :id", id=key_id)), None)

    def list_keys(self) -> list[StoredKey]:
        return sorted(self._select(""), key=lambda stored: stored.tenant)

    def _select(self, condition: str, **values: object) -> list[StoredKey]:
        rows = self._execute(f"{_SELECT} {condition}", **values)
        try:
            return [StoredKey(row[0], row[1], KeyState(row[2]), row[3], bool(row[4])) for row in rows]
        except ValueError:
            raise KeyringError(f"the keyring {self.name} is damaged, or from a newer release") from None

    def read_secret(self, stored: StoredKey) -> bytes | None:
        if stored.secret is None:
            return None
        try:
            secret = base64.b64decode(stored.secret)
        except ValueError:
            secret = b""
        if stored.is_wrapped:
            if self.wrapper is None:
                raise MissingKeyError(f"the keys of the keyring {self.name} are wrapped: set `key_wrapper`")
            secret = self._call_wrapper(self.wrapper.unwrap, secret, stored.id)
        if derive_key_id(secret) != stored.id:
            raise MissingKeyError(f"key {stored.id} of the keyring {self.name} is damaged, or was unwrapped wrongly")
        return secret

    # ---- writing -----------------------------------------------------------------------------------------------------

    def find_or_create(self, tenant: str) -> StoredKey:
        """Return the tenant's only row, whoever has made it."""
        for _ in range(3):  # another key may have the same id
            if (stored := self.find(tenant)) is not None:
                return stored
            self.add(tenant, os.urandom(SECRET_BYTES))
        raise KeyringError(f"the keyring {self.name} does not store new keys")

    def add(self, tenant: str, secret: bytes) -> None:
        """Store a key, unless the tenant has one."""
        key_id = derive_key_id(secret)
        row = {"id": key_id, "state": KeyState.ACTIVE.value, **self._to_columns(secret, key_id)}
        self._execute(_INSERT, digest=_digest(tenant), tenant=tenant, **row)

    def set_state(self, key_id: str, state: KeyState) -> None:
        """ERASED destroys the secret, and is final."""
        secret = ", secret = NULL" if state is KeyState.ERASED else ""
        statement = f"{_UPDATE} state = :state, changes = changes + 1{secret} WHERE id = :id AND state <> :erased"
        self._execute(statement, id=key_id, state=state.value, erased=KeyState.ERASED.value)

    def rewrap(self, keys: Iterable[StoredKey]) -> None:
        """Store keys under the current master key. One that was erased meanwhile stays erased.

        If the wrapper fails for one key, none is changed.
        """
        secrets = {stored.id: self.read_secret(stored) for stored in keys}
        rows = {key_id: self._to_columns(secret, key_id) for key_id, secret in secrets.items() if secret is not None}
        statement = f"{_UPDATE} secret = :secret, is_wrapped = :is_wrapped WHERE id = :id AND secret IS NOT NULL"
        for key_id, columns in rows.items():
            self._execute(statement, id=key_id, **columns)

    def _to_columns(self, secret: bytes, key_id: str) -> dict[str, object]:
        stored = secret
        if self.wrapper is not None:
            stored = self._call_wrapper(self.wrapper.wrap, secret, key_id)
            if self._call_wrapper(self.wrapper.unwrap, stored, key_id) != secret:
                raise MissingKeyError("the keyring's key_wrapper does not unwrap what it wraps, so no key was stored")
        return {"secret": base64.b64encode(stored).decode(), "is_wrapped": int(self.wrapper is not None)}

    def _call_wrapper(self, method: Callable[[bytes, str], bytes], data: bytes, key_id: str) -> bytes:
        try:
            result: object = method(data, key_id)
        except Exception as error:  # noqa: BLE001 - the application's code, whose message may quote the key
            why = str(error) if isinstance(error, EpochfenceError) else type(error).__name__
            raise KeyringError(f"the keyring's key_wrapper has failed for key {key_id}: {why}") from None
        if not isinstance(result, bytes):
            raise MissingKeyError(f"the keyring's key_wrapper must return bytes, not {type(result).__name__}")
        return result


class FileKeyring(Keyring):
    """A keyring in an SQLite file. It is opened for each statement, so that a restored file is seen at once."""

    def __init__(self, path: Path, wrapper: KeyWrapper | None = None) -> None:
        self.path = path.absolute()
        super().__init__(str(self.path), wrapper)

    def _create(self) -> None:
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.close(os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
        except FileExistsError:
            pass
        except OSError as error:
            raise MissingKeyError(f"the keyring {self.name} cannot be created: {error.strerror}") from None
        if self._execute("SELECT 1 FROM sqlite_master WHERE name = 'epoch-table-0'"):
            raise MissingKeyError(f"the keyring {self.name} is a log. Keys must be stored apart from it")
        super()._create()

    def _execute(self, statement: str, **values: object) -> Sequence[Sequence[Any]]:
        address = f"{self.path.as_uri()}?mode=rw"
        if not os.path.lexists(self.path):  # after a failed open, another process could have created it
            raise self.build_absent_error()
        try:
            with closing(sqlite3.connect(address, uri=True, timeout=_BUSY_TIMEOUT_S, isolation_level=None)) as database:
                database.execute("PRAGMA secure_delete = ON")  # or an erased key stays in the file's free space
                return database.execute(statement, values).fetchall()
        except sqlite3.IntegrityError:
            return []
        except sqlite3.Error as error:
            if "no such table" in str(error):
                raise self.build_absent_error() from None
            is_foreign = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_NOTADB
            error_class = MissingKeyError if is_foreign else KeyringError
            raise error_class(f"the keyring {self.name} cannot be used: {error}") from None


def _digest(tenant: str) -> str:
    """A database may compare texts without regard to case or trailing spaces, which would merge two tenants."""
    return hashlib.sha256(tenant.encode()).hexdigest()
