"""`epochfence erase`: destroys a tenant's key."""

import asyncio
import json
from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.clients.connections.opening import connect
from epochfence.errors import UsageError
from epochfence.log.discovery import find_log
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.logger import configure_logs
from epochfence.operations.erasing import Erasure, cancel_erasure, erase_tenant
from epochfence.operations.resolving import get_user_name
from epochfence.settings import Settings, load_settings
from epochfence.text.formatting import pluralize, printable


def register(app: typer.Typer) -> None:
    app.command("erase", epilog="Example: epochfence erase --tenant acme --apply")(erase)


def erase(
    tenant: Annotated[str, typer.Option(metavar="NAME", help="The tenant to erase.")],
    apply: Annotated[bool, typer.Option("--apply", help="Destroy its key. The default is a dry run.")] = False,
    abandon: Annotated[
        bool, typer.Option("--abandon", help="Also if calls are open. Their undos can then never run.")
    ] = False,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Take back an erasure that open calls have stopped.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one line of JSON.")] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Make a tenant's values unreadable for good, in the log and in all its copies.

    It needs the setting `keyring`. --apply first refuses the tenant's new calls. If one is still open or needs a
    person, it stops there: end those calls and run it again. The log records who asked.

    Exit codes:

    - 0: the tenant is erased, or can be.
    - 1: open calls stand in the way.
    - 2: the tenant has no key.
    """
    if cancel and (apply or abandon):
        raise UsageError("--cancel goes with neither --apply nor --abandon")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    configure_logs()
    address = find_log(settings)
    if is_file_address(address) and not resolve_log_path(address).exists():  # connecting would create it
        raise UsageError(f"the log {resolve_log_path(address)} does not exist: check --log or EPOCHFENCE_LOG")
    erasure = asyncio.run(_run(settings, tenant, apply=apply, abandon=abandon, cancel=cancel))
    if as_json:
        typer.echo(json.dumps(vars(erasure)))
    else:
        lines = [f"{tenant} is active"] if cancel else _describe(erasure, abandon=abandon)
        typer.echo("\n".join(map(printable, lines)))
    is_stopped = not erasure.is_erased and (apply or (bool(erasure.open_calls) and not abandon))
    if is_stopped and not cancel:
        raise typer.Exit(1)


async def _run(settings: Settings, tenant: str, *, apply: bool, abandon: bool, cancel: bool) -> Erasure:
    async with connect(settings) as connection:
        if cancel:
            await cancel_erasure(connection, tenant, by=get_user_name())
        return await erase_tenant(connection, tenant, by=get_user_name(), apply=apply, abandon=abandon)


def _describe(erasure: Erasure, *, abandon: bool) -> list[str]:
    lines = [f"{state}: {call_id}" for call_id, state in erasure.open_calls.items()]
    open_calls = pluralize(len(erasure.open_calls), "open call")
    if erasure.is_erased:
        lines.append(
            f"{erasure.tenant} is erased. Older copies and exports of the keyring still have its key: delete them"
        )
        if erasure.open_calls:
            lines.append(f"{open_calls} cannot be undone any more: close each with `epochfence resolve`")
    elif erasure.open_calls and not abandon:
        lines.append(
            f"{erasure.tenant} is not erased, because of {open_calls}. Wait for them, use `epochfence resolve`, or "
            "add --abandon"
        )
    else:
        lines.append(f"{erasure.tenant} is not erased yet: --apply destroys its key for good")
    if erasure.state == "closing":
        lines.append("Its new calls are refused. --cancel admits them again")
    if erasure.has_plain_history:
        lines.append(
            "This log was in use before its keyring. Its calls from that time stay readable, and so do the values of "
            "keys and resources in all ids"
        )
    return lines
