"""Typer option definitions shared by several subcommands."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from epochfence.errors import UsageError

COMPLETION_VARIABLE = "_EPOCHFENCE_COMPLETE"
"""Set by the shell's completion script. Typer derives the name from the program's."""

ConfigFile = Annotated[
    str | None,
    typer.Option(
        metavar="FILE",
        help="Read the settings from this file. Default: $EPOCHFENCE_CONFIG, else epochfence.toml in this directory.",
    ),
]
BootstrapServers = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Kafka bootstrap servers. Default: the setting `bootstrap_servers`, else the local broker, else a file.",
    ),
]
LogFile = Annotated[
    str | None,
    typer.Option(metavar="file:PATH", help="Use a local file log instead of Kafka. Default: the setting `log`."),
]
Prefix = Annotated[
    str | None, typer.Option(metavar="PREFIX", help="Topic name prefix. Default: the setting `topic_prefix`.")
]


def _check_tenant(name: str | None) -> str | None:
    if name is None:
        return None
    from epochfence.conventions.arguments import MAX_TENANT_BYTES, is_valid_tenant  # slow to import

    if not is_valid_tenant(name):
        raise UsageError(f"--tenant takes a tenant's exact name, of 1 to {MAX_TENANT_BYTES} bytes")
    return name


TenantOption = Annotated[
    str | None, typer.Option(metavar="NAME", callback=_check_tenant, help="Only the calls of exactly this tenant.")
]
ToolOption = Annotated[
    str | None,
    typer.Option("--tool", metavar="TOOL", help="Only calls of this tool. `charge` also means `shop/charge`."),
]
OutcomeOption = Annotated[
    str | None,
    typer.Option(
        "--outcome",
        metavar="WORD",
        help="Only calls that are running, done, failed, error, being-undone, undone, kept or needs-a-person.",
    ),
]
NoBodies = Annotated[bool, typer.Option("--no-bodies", help="Redact arguments and results, for sharing.")]
PartitionOption = Annotated[int | None, typer.Option(min=0, metavar="N", help="Read only this partition.")]


@contextmanager
def blame_option(option: str) -> Iterator[None]:
    """Add the option's name to a UsageError from parsing its value."""
    try:
        yield
    except UsageError as error:
        raise UsageError(f"{option}: {error}") from None
