"""`epochfence keyring`: lists the keys, wraps them with a new master key, or copies one for an auditor."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated

import typer

from epochfence.clients.encryption.keyring import FileKeyring, Keyring
from epochfence.clients.encryption.opening import open_keyring
from epochfence.errors import TenantErasedError, UsageError
from epochfence.settings import load_settings
from epochfence.text.formatting import pluralize, printable


def register(app: typer.Typer) -> None:
    group = typer.Typer(help="List the keys, wrap them with a new master key, or copy one for an auditor.")
    group.command("list", epilog="Example: epochfence keyring list")(list_keys)
    group.command("rewrap", epilog="Example: epochfence keyring rewrap")(rewrap)
    group.command("export", epilog="Example: epochfence keyring export --tenant acme acme.keyring")(export)
    app.add_typer(group, name="keyring", no_args_is_help=True)


def list_keys() -> None:
    """Print each key's id, state and tenant, and whether a master key wraps it. No secret is printed."""
    with _open() as keyring:
        for stored in keyring.list_keys():
            protection = "-" if stored.secret is None else "wrapped" if stored.is_wrapped else "unwrapped"
            typer.echo(printable(f"{stored.id}  {stored.state:7}  {protection:9}  {stored.tenant or '(no tenant)'}"))


def rewrap() -> None:
    """Wrap every key with the current master key of `key_wrapper`. Safe while programs run, and safe to repeat.

    First let every program's wrapper unwrap with both master keys. Retire the old one afterwards.
    """
    with _open() as keyring:
        if keyring.wrapper is None:
            raise UsageError("there is no master key to wrap with: set `key_wrapper`")
        living = [stored for stored in keyring.list_keys() if stored.secret is not None]
        keyring.rewrap(living)
    typer.echo(f"wrapped {pluralize(len(living), 'key')}")


def export(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="The new keyring.")],
    tenant: Annotated[str, typer.Option(metavar="NAME", help="The tenant whose key it gets.")],
) -> None:
    """Write a keyring with one tenant's key, unwrapped. With it, an auditor reads only that tenant in an export.

    An erasure does not reach this copy.
    """
    with _open() as keyring:
        stored = keyring.find(tenant) if tenant else None
        if stored is None:
            raise UsageError(f"the tenant {tenant!r} has no key. `epochfence keyring list` shows those that have one")
        secret = keyring.read_secret(stored)
    if secret is None:
        raise TenantErasedError(f"the tenant {tenant!r} is erased")
    if os.path.lexists(path):
        raise UsageError(f"{path} exists: name a new file")
    copy = FileKeyring(path)
    copy.initialize()
    copy.add(tenant, secret)
    typer.echo(printable(f"{path} has the key of {tenant}"))


@contextmanager
def _open() -> Iterator[Keyring]:
    settings = load_settings()
    if settings.keyring is None:
        raise UsageError("there is no keyring: set `keyring` or EPOCHFENCE_KEYRING")
    with closing(open_keyring(settings.keyring, settings.key_wrapper)) as keyring:
        yield keyring
