"""The options that choose the data of an audit: an archive and a range of time."""

from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.archive import Archive, archive_of
from epochfence.audit.export_archive import DirectoryArchive
from epochfence.audit.times import TIME_FORMS, TimeRange, parse_time_ms
from epochfence.broker import find_log
from epochfence.errors import UsageError
from epochfence.logger import configure_logs
from epochfence.settings import load_settings

FromDir = Annotated[
    Path | None,
    typer.Option("--from", metavar="DIR", help="Read the files that `audit export` wrote, instead of a cluster."),
]

Since = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help=f"Start of the range, by the broker's clock: {TIME_FORMS}.",
    ),
]
Until = Annotated[str | None, typer.Option(metavar="TIME", help="End of the range, in the same forms.")]


def time_range(since: str | None, until: str | None) -> TimeRange:
    """The range of --since and --until. Raises UsageError if it is not valid."""
    return TimeRange(_time_ms("--since", since), _time_ms("--until", until)).checked()


def _time_ms(option: str, text: str | None) -> int | None:
    try:
        return None if text is None else parse_time_ms(text)
    except UsageError as error:
        raise UsageError(f"{option}: {error}") from None


def open_archive(bootstrap_servers: str | None, prefix: str | None, from_dir: Path | None) -> Archive:
    """Open the topics of the settings and options, or the files in a directory."""
    if from_dir is not None:
        if bootstrap_servers is not None or prefix is not None:
            raise UsageError("--from reads files: leave out --bootstrap-servers and --prefix")
        return DirectoryArchive(from_dir)
    return open_cluster(bootstrap_servers, prefix)


def open_cluster(bootstrap_servers: str | None, prefix: str | None) -> Archive:
    """Open the topics of the settings and options."""
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    configure_logs()
    return archive_of(settings, address)
