"""Open the keyring that the settings name."""

from pathlib import Path

from epochfence.clients.encryption.data_key import load_cipher_class
from epochfence.clients.encryption.keyring import FileKeyring, Keyring
from epochfence.clients.encryption.wrapping import load_wrapper
from epochfence.errors import extra
from epochfence.text.input import expand_home

_SQLITE_URL_PREFIXES = ("sqlite:///", "sqlite+pysqlite:///")


def open_keyring(location: str, wrapper_name: str | None = None) -> Keyring:
    """Take the settings `keyring` and `key_wrapper`. Nothing is read yet. Raises UsageError if an extra is missing."""
    load_cipher_class()
    wrapper = None if wrapper_name is None else load_wrapper(wrapper_name)
    if location.startswith(_SQLITE_URL_PREFIXES):
        return FileKeyring(Path(location.partition(":///")[2].partition("?")[0]), wrapper)
    if "://" not in location or location.startswith("file:"):
        return FileKeyring(expand_home(Path(location.removeprefix("file://").removeprefix("file:"))), wrapper)
    with extra("sql", is_usage_error=True):
        from epochfence.clients.encryption.sql_keyring import SqlKeyring

    return SqlKeyring(location, wrapper)
