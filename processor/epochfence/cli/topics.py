"""`epochfence topics`: creates, checks and prints the Kafka topics defined in topics/, and each role's ACLs."""

import json
from dataclasses import asdict
from enum import StrEnum
from typing import Annotated

import typer
from confluent_kafka.admin import AdminClient

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import notify
from epochfence.errors import UsageError
from epochfence.log.discovery import find_cluster
from epochfence.log.kafka.acls_by_role import ROLES
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import apply_topics, compare_topics
from epochfence.operations import topic_definitions
from epochfence.operations.acls import (
    Grant,
    apply_grants,
    build_grants,
    format_acl_commands,
    format_strimzi_users,
    parse_principals,
    parse_roles,
)
from epochfence.operations.shared_cluster import derive_user_prefix, explain_overlap, explain_user_names
from epochfence.settings import Settings, load_settings
from epochfence.text.formatting import printable

topics = typer.Typer(no_args_is_help=True, help="Create, check or print the topics, and print the ACLs of each role.")

_DEFAULT_STRIMZI_CLUSTER = "my-cluster"

Partitions = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=10_000,
        metavar="N",
        help="Partitions of each topic except `schemas`. This number can never change. Default: that of the topics "
        "that exist, else 4.",
    ),
]
Replication = Annotated[
    int | None,
    typer.Option(min=1, max=100, metavar="N", help="Replication factor. Default: 3 on three or more brokers, else 1."),
]


class AclFormat(StrEnum):
    KAFKA_ACLS = "kafka-acls"
    STRIMZI = "strimzi"


class TopicTool(StrEnum):
    KAFKA_TOPICS = "kafka-topics"
    STRIMZI = "strimzi"
    TERRAFORM = "terraform"


def register(app: typer.Typer) -> None:
    app.add_typer(topics, name="topics")


@topics.command(epilog="Example: epochfence topics apply --partitions 12")
def apply(
    partitions: Partitions = None,
    replication: Replication = None,
    prefix: Prefix = None,
    bootstrap_servers: BootstrapServers = None,
    fix_config: Annotated[
        bool,
        typer.Option("--fix-config", help="Also correct topic settings. Only `outcomes_retention_ms` can delete data."),
    ] = False,
) -> None:
    """Create missing topics and schemas. Existing topics are changed only with --fix-config.

    Prints any remaining differences and then exits with 1.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    prefix = settings.topic_prefix
    requirements = TopicRequirements.from_settings(settings)
    admin, bootstrap = _connect(settings)
    consumer_config = reader_config(settings, bootstrap)
    changes = apply_topics(
        admin,
        sender_config(settings, bootstrap),
        prefix,
        reader_config=consumer_config,
        partitions=partitions,
        replication=replication,
        fix_config=fix_config,
        requirements=requirements,
    )
    for line in changes or ["nothing to do"]:
        typer.echo(printable(line))
    comparison = compare_topics(
        admin, consumer_config, prefix, partitions=partitions, replication=replication, requirements=requirements
    )
    for line in (*map(str, comparison.differences), *comparison.format_warnings()):
        typer.echo(printable(line), err=True)
    raise typer.Exit(code=1 if comparison.differences else 0)


@topics.command(epilog="Example: epochfence topics check --json")
def check(
    partitions: Partitions = None,
    replication: Replication = None,
    prefix: Prefix = None,
    bootstrap_servers: BootstrapServers = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print each difference as one line of JSON.")] = False,
) -> None:
    """Check the topics for configuration drift, including those of `publish` if they exist.

    Exits with 1 if there are differences. Settings that the cluster hides are ignored.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    prefix = settings.topic_prefix
    requirements = TopicRequirements.from_settings(settings)
    admin, bootstrap = _connect(settings)
    consumer_config = reader_config(settings, bootstrap)
    comparison = compare_topics(
        admin,
        consumer_config,
        prefix,
        partitions=partitions,
        replication=replication,
        requirements=requirements,
        published=True,
    )
    for warning in comparison.format_warnings():
        typer.echo(printable(warning), err=True)
    differences = comparison.differences
    for difference in differences:
        typer.echo(json.dumps(asdict(difference)) if as_json else printable(str(difference)))
    if not differences and not as_json:
        typer.echo(f"the topics at {bootstrap} have no differences")
    raise typer.Exit(code=1 if differences else 0)


@topics.command("print", epilog="Example: epochfence topics print --for strimzi --partitions 12")
def print_topics(
    tool: Annotated[
        TopicTool,
        typer.Option(
            "--for",
            metavar="TOOL",
            help="kafka-topics: commands of Kafka's own tool. strimzi: KafkaTopic resources for Kubernetes. terraform: "
            "resources of the provider Mongey/kafka.",
        ),
    ] = TopicTool.KAFKA_TOPICS,
    partitions: Annotated[
        int, typer.Option(min=1, max=10_000, metavar="N", help="Partitions of each topic except `schemas`.")
    ] = 4,
    replication: Annotated[int, typer.Option(min=1, max=100, metavar="N", help="Replication factor.")] = 3,
    outcomes: Annotated[bool, typer.Option("--outcomes", help="Also print the topic of `epochfence publish`.")] = False,
    decisions: Annotated[
        bool, typer.Option("--decisions", help="Also print the topic of `epochfence publish --decisions`.")
    ] = False,
    shards: Annotated[
        bool, typer.Option("--shards", help="Also print the topic that `epochfence publish --shard` needs.")
    ] = False,
    strimzi_cluster: Annotated[
        str, typer.Option(metavar="NAME", help="With --for strimzi: name of the Kafka cluster resource.")
    ] = _DEFAULT_STRIMZI_CLUSTER,
    command_config: Annotated[
        str | None, typer.Option(metavar="FILE", help="With --for kafka-topics: properties file for the login.")
    ] = None,
    prefix: Prefix = None,
    bootstrap_servers: BootstrapServers = None,
) -> None:
    """Print topic definitions for provisioning with other tools. Needs no cluster.

    Record size limits follow from the setting `max_body_bytes`. The settings in `skip_topic_settings` are left out.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    definitions = topic_definitions.build_topic_definitions(
        settings, partitions, replication, outcomes=outcomes, decisions=decisions, shards=shards
    )
    _warn_of_unused_options("--for", tool, strimzi_cluster, command_config)
    if tool is TopicTool.STRIMZI:
        typer.echo(topic_definitions.format_strimzi_topics(definitions, strimzi_cluster), nl=False)
    elif tool is TopicTool.TERRAFORM:
        typer.echo(topic_definitions.format_terraform(definitions), nl=False)
    else:
        bootstrap = settings.bootstrap_servers or "localhost:9092"
        typer.echo(topic_definitions.format_topic_commands(definitions, bootstrap, command_config), nl=False)


@topics.command(epilog="Example: epochfence topics acls --role planner --principal User:alice")
def acls(
    role: Annotated[
        list[str] | None,
        typer.Option(metavar="ROLE", help=f"Print this role only: {', '.join(ROLES)}. Repeatable. Default: all."),
    ] = None,
    principal: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[ROLE=]PRINCIPAL",
            help="Kafka principal that has the role, such as User:alice. Default: a user with the role's name.",
        ),
    ] = None,
    output_format: Annotated[
        AclFormat,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help="kafka-acls: commands of Kafka's own tool. strimzi: KafkaUser resources for Kubernetes.",
        ),
    ] = AclFormat.KAFKA_ACLS,
    strimzi_cluster: Annotated[
        str, typer.Option(metavar="NAME", help="With --format strimzi: name of the Kafka cluster resource.")
    ] = _DEFAULT_STRIMZI_CLUSTER,
    command_config: Annotated[
        str | None, typer.Option(metavar="FILE", help="With --format kafka-acls: properties file for the login.")
    ] = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="Create the missing ACLs. Needs ALTER on the cluster.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each ACL as one line of JSON, instead of --format.")
    ] = False,
    prefix: Prefix = None,
    bootstrap_servers: BootstrapServers = None,
    user_prefix: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Put this before the role's name, for each role without --principal. Default: nothing, but with "
            "--format strimzi a topic prefix other than `epochfence.`, so that each log has its own users.",
        ),
    ] = None,
) -> None:
    """Print the Kafka ACLs that each role needs, or create them with --apply.

    Never deletes an ACL. Connects to the cluster only with --apply.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    prints_users = output_format is AclFormat.STRIMZI and not as_json and not apply
    grants = _plan_grants(role or [], principal or [], settings.topic_prefix, user_prefix, prints_users=prints_users)
    _warn_of_unused_options("--format", output_format, strimzi_cluster, command_config)
    if apply and command_config:
        notify("--apply ignores --command-config: it logs in with [kafka] in the settings file")
    if as_json and output_format is AclFormat.STRIMZI:
        notify("--json overrides --format: give one of them")
    _warn_of_suspect_principals({grant.principal for grant in grants})
    if apply:
        if output_format is AclFormat.STRIMZI:
            raise UsageError("--apply does not work with --format strimzi: send the output to `kubectl apply -f -`")
        admin, _ = _connect(settings)
        grants = apply_grants(admin, grants)
    if as_json:
        for grant in grants:
            typer.echo(json.dumps(grant.to_json()))
    elif apply:
        for grant in grants:
            typer.echo(f"{grant.principal} now has {grant.acl}")
        if not grants:
            typer.echo("nothing to do")
    elif output_format is AclFormat.STRIMZI:
        typer.echo(format_strimzi_users(grants, strimzi_cluster), nl=False)
    else:
        for line in format_acl_commands(grants, settings.bootstrap_servers or "localhost:9092", command_config):
            typer.echo(line)


def _plan_grants(
    role_names: list[str], assignments: list[str], topic_prefix: str, user_prefix: str | None, *, prints_users: bool
) -> list[Grant]:
    """Also warns of whatever could collide with another log."""
    roles = parse_roles(role_names)
    principals = parse_principals(roles, assignments, user_prefix or "")
    warnings = []
    if prints_users and user_prefix is None:
        user_prefix = derive_user_prefix(topic_prefix)
        plain_principals = principals
        principals = parse_principals(roles, assignments, user_prefix)
        warnings = explain_user_names(principals, user_prefix, is_any_renamed=principals != plain_principals)
    grants = build_grants(principals, topic_prefix)
    for warning in (*warnings, *explain_overlap(grants, topic_prefix)):
        notify(warning)
    return grants


def _warn_of_unused_options(format_option: str, tool: str, strimzi_cluster: str, command_config: str | None) -> None:
    if strimzi_cluster != _DEFAULT_STRIMZI_CLUSTER and tool != "strimzi":
        notify(f"--strimzi-cluster is ignored without {format_option} strimzi")
    if command_config and not tool.startswith("kafka-"):
        notify(f"--command-config is ignored with {format_option} {tool}: remove it")
    elif command_config and command_config.endswith(".toml"):
        notify("--command-config takes a Java properties file for Kafka's tools. For a settings file, use --config")


def _warn_of_suspect_principals(names: set[str]) -> None:
    for name in sorted(names):
        if ",User:" in name or name.partition(":")[0] in (*ROLES, "user"):
            notify(f"{name!r} is used as one literal principal: write --principal ROLE=User:NAME, once for each user")


def _connect(settings: Settings) -> tuple[AdminClient, str]:
    bootstrap = find_cluster(settings)
    return open_admin(settings, bootstrap), bootstrap
