"""The four requests that a backup makes of its location: to a folder, or through obstore to a bucket.

A listing that fails raises an error, so a location is empty only if its store says so. An error never repeats the
store's own text, which can hold an access key, a session token or a signed URL.
"""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Protocol

from epochfence.errors import AccessError, ClusterError, UsageError, extra
from epochfence.system.files import sync_to_disk, write_private
from epochfence.text.input import expand_home
from epochfence.text.local_paths import is_url

_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_BUCKET_URL = re.compile(r"(s3|gs|az)://[A-Za-z0-9][A-Za-z0-9._-]*(/[A-Za-z0-9._=-]+)*/?")
_ENDPOINT_VARIABLE = re.compile(r"AWS_ENDPOINT(_URL(_S3)?)?|AZURE_(STORAGE_)?ENDPOINT")
_HTTP_STATUS = re.compile(r"status code: (\d{3})")
_ERROR_CODE = re.compile(r"<Code>([A-Za-z]{1,60})</Code>")
_MAX_RETRIES = 4
_RETRY_TIMEOUT = timedelta(seconds=20)


class Store(Protocol):
    """Names are relative to the location. Methods raise UsageError, AccessError or ClusterError."""

    @property
    def location(self) -> str: ...

    def list_names(self, directory: str) -> list[str]:
        """Return the last parts of the names of the objects and directories in `directory`, in any order."""

    def read(self, name: str) -> bytes | None:
        """Return None if the object is missing."""

    def create(self, name: str, data: bytes) -> bool:
        """Write a whole object durably. Return False, and change nothing, if the name is taken."""

    def delete(self, names: Sequence[str]) -> None:
        """Missing objects are ignored."""


def create_once(store: Store, name: str, data: bytes) -> bool:
    """Return whether the object now has this content, and False if it has another. Raises ClusterError if it is absent.

    A refusal alone does not tell. It also answers the retry of a write that has landed, and obstore reports S3's
    conflict between two requests as a refusal, although neither may land (apache/arrow-rs-object-store#852).
    """
    if store.create(name, data):
        return True
    stored = store.read(name)
    if stored is None:
        raise ClusterError(f"{store.location} has refused to create {name}, but does not have it: run the backup again")
    return stored == data


def open_store(location: str | Path) -> Store:
    if not str(location).strip():
        raise UsageError("the location is empty: specify a folder, or an s3://, gs:// or az:// URL")
    return BucketStore(str(location)) if is_url(location) else FolderStore(expand_home(Path(location)))


class FolderStore:
    """Not obstore's local store, because a folder needs no extra, and its files must be synced."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.location = str(path)

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UsageError(f"cannot {action} {error.filename or self._path}: {error.strerror}") from None

    def list_names(self, directory: str) -> list[str]:
        with self._translate_errors("read"), suppress(FileNotFoundError):
            return [path.name for path in (self._path / directory).iterdir()]
        return []

    def read(self, name: str) -> bytes | None:
        with self._translate_errors("read"), suppress(FileNotFoundError):
            return (self._path / name).read_bytes()
        return None

    def create(self, name: str, data: bytes) -> bool:
        path = self._path / name
        temp_path = path.with_name(f"{path.name}.{os.urandom(4).hex()}.new")
        with self._translate_errors("write"):
            # Not the location's parents, which may be a volume that is not mounted.
            for directory in reversed(Path(name).parents):
                with suppress(FileExistsError):
                    (self._path / directory).mkdir(mode=0o700)
                    sync_to_disk((self._path / directory).parent)
            try:
                write_private(temp_path, data)
                sync_to_disk(temp_path)
                os.link(temp_path, path)  # unlike a rename, this fails if the name is taken
            except FileExistsError:
                return False
            finally:
                temp_path.unlink(missing_ok=True)
            sync_to_disk(path.parent)
        return True

    def delete(self, names: Sequence[str]) -> None:
        with self._translate_errors("delete"):
            for name in names:
                (self._path / name).unlink(missing_ok=True)


def _validate_variables(prefix: str) -> None:
    """obstore would panic at these values. A line break is common in a secret that was read from a file."""
    for name, value in os.environ.items():
        if not name.startswith(prefix) or value.lstrip().startswith("{"):  # Google's key is JSON
            continue
        if value != value.strip():
            raise UsageError(f"{name} begins or ends with a space or a line break: remove it")
        if _ENDPOINT_VARIABLE.fullmatch(name) and not re.fullmatch(r"https?://\S+", value):
            raise UsageError(f"{name} must begin with https:// or http://: correct it, or unset it")


class BucketStore:
    """obstore reads the endpoint and the credentials from the environment."""

    def __init__(self, url: str) -> None:
        if not _BUCKET_URL.fullmatch(url) or {".", ".."} & set(url.split("/")):
            raise UsageError(  # without the URL, which may hold a password or a signature
                "this URL is not a location: write s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, with "
                "only letters, digits and ._=- between the slashes. Set the endpoint and the credentials in the "
                "environment. For a folder, write its path"
            )
        self.location = url.rstrip("/")
        self._prefix = _VARIABLE_PREFIXES[url[:2]]
        self._variables = f"the variables {self._prefix}*"
        _validate_variables(self._prefix)
        with extra("backup", is_usage_error=True):
            from obstore.exceptions import BaseError
            from obstore.store import from_url
        try:
            self._store = from_url(url, retry_config={"max_retries": _MAX_RETRIES, "retry_timeout": _RETRY_TIMEOUT})
        except (BaseError, OSError, ValueError):
            raise UsageError(f"cannot open {self.location}: one of {self._variables} is missing or invalid") from None

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise self._explain(f"cannot {action} {self.location}", str(error)) from None

    def _explain(self, failure: str, text: str) -> Exception:
        status, code = (match[1] if (match := pattern.search(text)) else "" for pattern in (_HTTP_STATUS, _ERROR_CODE))
        answer = f"{failure}: the store answered {status} {code}".rstrip()
        if status in ("401", "403"):
            return AccessError(f"{answer}. Check the credentials in {self._variables}, and their permissions")
        if status == "404":
            return UsageError(f"{answer}. Check the name of the bucket, or create it")
        if status:
            return ClusterError(f"{answer}. Check the store, and the endpoint and region in {self._variables}")
        if "BadScheme" in text:
            return UsageError(f"{failure}: its endpoint is not https. Use https, or set {self._prefix}ALLOW_HTTP=true")
        return ClusterError(
            f"{failure}: the store or the source of its credentials gave no answer. Check the network, and the "
            f"endpoint, region and credentials in {self._variables}"
        )

    def list_names(self, directory: str) -> list[str]:
        with self._translate_errors("list"):
            listing = self._store.list_with_delimiter(directory or None)
        paths = [*listing["common_prefixes"], *(entry["path"] for entry in listing["objects"])]
        return [path.rpartition("/")[2] for path in paths if path != directory]

    def read(self, name: str) -> bytes | None:
        with self._translate_errors(f"read {name} in"), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def create(self, name: str, data: bytes) -> bool:
        from obstore.exceptions import AlreadyExistsError

        with self._translate_errors(f"write {name} to"), suppress(AlreadyExistsError):
            self._store.put(name, data, mode="create")
            return True
        return False

    def delete(self, names: Sequence[str]) -> None:
        with self._translate_errors("delete from"):
            try:
                self._store.delete(list(names))
            except FileNotFoundError:  # GCS and Azure report it, and may have skipped the rest
                for name in names:
                    with suppress(FileNotFoundError):
                        self._store.delete(name)
