"""Shared handling of the options that select a log (or an export of one) and a time range.

The `open_*` functions return a `LogSource`, the read-only interface to any log: Kafka, a SQLite file or an export. The
`format_*` functions turn the selection back into options, for the follow-up commands that subcommands suggest.
Nearly every subcommand imports this module, so what only one function needs is imported there.
"""

import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.archive import LogSource
from epochfence.audit.decrypting import with_keys
from epochfence.audit.export_reading import attach_archive, open_export
from epochfence.audit.live_sources import open_source_log
from epochfence.audit.time_ranges import TIME_FORMATS_HELP, TimeRange, parse_time_ms
from epochfence.cli._options import blame_option
from epochfence.cli._streams import notify
from epochfence.errors import AccessError, EpochfenceError, UsageError
from epochfence.log.discovery import find_log, format_log_options
from epochfence.log.file.database import LogFile
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.logger import configure_logs, configure_logs_lazily
from epochfence.settings import Settings, load_settings
from epochfence.stories.sentences import matches_tool_name
from epochfence.text.formatting import pluralize, shell_quote
from epochfence.text.input import CONFIG_VARIABLE, expand_home
from epochfence.text.local_paths import disambiguate
from epochfence.text.setting_sources import get_settings_path

_LOG_LOCATION_VARIABLES = ("EPOCHFENCE_LOG", "EPOCHFENCE_BOOTSTRAP_SERVERS", "EPOCHFENCE_TOPIC_PREFIX")

FromDir = Annotated[
    str | None,  # not a Path, which would drop a slash of a URL
    typer.Option(
        "--from",
        metavar="LOCATION",
        help="Read what `backup`, `audit export` or `archive` wrote, instead of a cluster.",
    ),
]

Since = Annotated[
    str | None, typer.Option(metavar="TIME", help=f"Start of the range, by the broker's clock: {TIME_FORMATS_HELP}.")
]
Until = Annotated[str | None, typer.Option(metavar="TIME", help="End of the range, in the same forms.")]


def parse_time_range(since: str | None, until: str | None) -> TimeRange:
    """Raises UsageError for an invalid time or range."""
    return TimeRange(_parse_time_option("--since", since), _parse_time_option("--until", until)).checked()


def _parse_time_option(option: str, text: str | None) -> int | None:
    with blame_option(option):
        return None if text is None else parse_time_ms(text)


def format_current_options(bootstrap_servers: str | None, prefix: str | None) -> str:
    """Return this invocation's log options, so that a suggested command uses the same log.

    --config and --log are read from the environment, where `cli.main` puts them.
    """
    options = {
        "--config": os.environ.get(CONFIG_VARIABLE) or None,
        "--log": (os.environ.get("EPOCHFENCE_LOG") or None) if bootstrap_servers is None else None,
        "--bootstrap-servers": bootstrap_servers,
        "--prefix": prefix,
    }
    return " ".join(f"{name} {shell_quote(value)}" for name, value in options.items() if value is not None)


def format_source_options(bootstrap_servers: str | None, prefix: str | None, from_dir: str | None) -> str:
    """Like `format_current_options`, for a suggested `audit` command, which can also read the export."""
    return f"--from {shell_quote(from_dir)}" if from_dir else format_current_options(bootstrap_servers, prefix)


def format_portable_options(bootstrap_servers: str | None, prefix: str | None) -> str:
    """Return options that select this log from any shell and directory, such as for a command in an alert."""
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    config_path = get_settings_path()
    address = find_log(settings)
    location_options = format_log_options(settings, address)
    if not config_path.is_file():
        return location_options
    is_overridden = bootstrap_servers or prefix or any(map(os.environ.get, _LOG_LOCATION_VARIABLES))
    # The config may give a file log as a path relative to the working directory.
    needs_location = is_overridden or is_file_address(address)
    config_option = f"--config {shell_quote(str(config_path.absolute()))}"
    return f"{config_option} {location_options}" if needs_location else config_option


def require_tool(name: str, known_tools: Collection[str], bootstrap_servers: str | None, prefix: str | None) -> None:
    """Raise UsageError with close matches unless the tool is in `known_tools` or appears in the log."""
    if any(matches_tool_name(tool, name) for tool in known_tools):
        return
    from epochfence.audit.search import read_tool_names, require_known_tool

    with suppress(AccessError):
        known_tools = {*known_tools, *read_tool_names(open_live_log(bootstrap_servers, prefix))}
    require_known_tool(name, known_tools)


def require_existing_log(settings: Settings) -> None:
    """Raise UsageError if the configured file log is missing. Connecting to a mistyped path would create a log."""
    if settings.log is not None:
        LogFile(resolve_log_path(settings.log)).close()


def open_log(bootstrap_servers: str | None, prefix: str | None, from_dir: str | None) -> LogSource:
    if from_dir is None:
        return open_live_log(bootstrap_servers, prefix)
    if bootstrap_servers is not None or prefix is not None:
        raise UsageError("--from reads files: leave out --bootstrap-servers and --prefix")
    from epochfence.audit.backups.reading import is_backup, open_backup
    from epochfence.audit.backups.stores import open_store

    if not is_backup(from_dir):
        return open_export(disambiguate(expand_home(Path(from_dir))))
    backup = open_backup(open_store(from_dir))
    topics = f"{pluralize(backup.facts.partition_count, 'partition')} with the topic prefix {backup.prefix!r}"
    notify(f"reading {topics}, up to {backup.describe_point()}")
    if backup.damage:
        notify(backup.describe_damage())
    if backup.warning:
        notify(backup.warning)
    return with_keys(backup)


def open_live_log(bootstrap_servers: str | None, prefix: str | None, *, decrypts: bool = True) -> LogSource:
    """Open the configured Kafka or file log, including any archived records."""
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    if is_file_address(address):
        configure_logs_lazily(logging.INFO, stream=None)
    else:
        configure_logs()  # not lazily, because librdkafka emits its own messages
    log = attach_archive(open_source_log(settings, address))
    return with_keys(log, settings) if decrypts else log


def fetch_tools_without_undo(
    calls: list[tuple[str, str, int]], bootstrap_servers: str | None, prefix: str | None
) -> set[str]:
    """Each call is (tool, call_id, any timestamp in its lifetime). Returns an empty set if the log is unreadable."""
    from epochfence.audit.escalated_calls import find_tools_without_undo

    try:
        return find_tools_without_undo(open_live_log(bootstrap_servers, prefix), calls)
    except EpochfenceError:
        return set()
