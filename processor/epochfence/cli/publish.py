"""`epochfence publish`: republishes call outcomes and decisions to topics that any Kafka consumer can read."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import UsageError
from epochfence.log.discovery import find_cluster
from epochfence.logger import configure_logs
from epochfence.operations.publishing import publisher
from epochfence.operations.publishing.shards import ONLY_SHARD, Shard
from epochfence.operations.publishing.status import DEFAULT_ADDRESS
from epochfence.settings import load_settings
from epochfence.system.gc_tuning import reduce_gc_frequency
from epochfence.text.formatting import pluralize
from epochfence.text.input import expand_home
from epochfence.text.local_paths import read_path_variable


class RecordFormat(StrEnum):
    JSON = "json"
    AVRO = "avro"


def register(app: typer.Typer) -> None:
    app.command("publish", epilog="Example: epochfence publish --decisions")(publish)


def publish(
    record_format: Annotated[
        RecordFormat,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help="json: plain JSON. avro: Avro in the framing of the registry that `schema_registry_url` names.",
        ),
    ] = RecordFormat.JSON,
    answers: Annotated[
        bool, typer.Option("--answers", help="Include results, error messages and notes in outcomes.")
    ] = False,
    decisions: Annotated[
        bool, typer.Option("--decisions", help="Also write each decision to the topic `published-decisions`.")
    ] = False,
    bodies: Annotated[
        bool, typer.Option("--bodies", help="With --decisions: include arguments, payloads, error messages and notes.")
    ] = False,
    no_outcomes: Annotated[
        bool, typer.Option("--no-outcomes", help="With --decisions: do not write the topic `outcomes`.")
    ] = False,
    shard: Annotated[
        str | None,
        typer.Option(metavar="I/N", help="Write only shard I of N of the outcomes. Run all, from 0/N. I is modulo N."),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="State file. --decisions adds FILE.decisions. Default: a file in ~/.local/state/epochfence/publish.",
        ),
    ] = None,
    archive: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="For outcomes, read archived decisions that the state file lacks from here."),
    ] = None,
    skip_archived: Annotated[
        bool,
        typer.Option("--skip-archived", help="Let a new state file begin without the archived decisions."),
    ] = False,
    republish: Annotated[
        bool, typer.Option("--republish", help="Write the outcome of every call in the state file again.")
    ] = False,
    once: Annotated[bool, typer.Option("--once", help="Exit after catching up with the log.")] = False,
    metrics_address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help=f"Address of /metrics, /ready and /live. Empty: off. Default: {DEFAULT_ADDRESS}, but off with --once.",
        ),
    ] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Write a record to the topic `outcomes` for each call that has ended or changed, until SIGTERM or Ctrl-C.

    Records are keyed by call_id, and the latest one is the call's current outcome. Delivery is at least once, and
    resumes after a crash. Missing topics are created. A second publisher stands by, and takes over.
    """
    if bodies and not decisions:
        raise UsageError("--bodies needs --decisions. To include results in outcomes, use --answers")
    if no_outcomes and not decisions:
        raise UsageError("--no-outcomes leaves nothing to publish: add --decisions")
    if no_outcomes and answers:
        raise UsageError("--answers is for outcomes, so it does not work with --no-outcomes. Use --bodies")
    if no_outcomes and (archive or republish):
        raise UsageError("--archive and --republish are for outcomes, so they do not work with --no-outcomes")
    if no_outcomes and shard is not None:
        raise UsageError("--shard is for outcomes, so it does not work with --no-outcomes")
    if archive is not None and not archive.is_dir():
        raise UsageError(f"{archive} is not a directory: --archive takes the one that `epochfence archive` writes")
    configure_logs()
    reduce_gc_frequency()
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix, metrics_address=metrics_address)
    # The configured address belongs to the processor, which may share this config file and host. So use it only if it
    # came from --metrics-address. None selects the publisher's default, and "" disables metrics.
    if metrics_address is not None:
        metrics_address = settings.metrics_address
    elif once or not settings.metrics_address:
        metrics_address = ""
    state_dir = expand_home(read_path_variable("XDG_STATE_HOME", "~/.local/state")) / "epochfence" / "publish"
    options = publisher.PublisherOptions(
        is_avro=record_format is RecordFormat.AVRO,
        with_answers=answers,
        state=state,
        state_directory=state_dir,
        follow=not once,
        metrics_address=metrics_address,
        outcomes=not no_outcomes,
        decisions=decisions,
        with_bodies=bodies,
        archive=archive,
        skip_archived=skip_archived,
        republish=republish,
        shard=ONLY_SHARD if shard is None else Shard.parse(shard),
    )
    should_stop = StopFlag()
    counts_by_topic = publisher.publish_topics(settings, find_cluster(settings), options, should_stop)
    has_several_topics = len(counts_by_topic) > 1
    parts = [
        pluralize(count, "record") + (f" to {topic}" if has_several_topics else "")
        for topic, count in counts_by_topic.items()
    ]
    typer.echo(f"published {' and '.join(parts)}")
    if once and should_stop():
        raise typer.Exit(should_stop.exit_code)
