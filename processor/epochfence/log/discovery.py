"""Select the log to use: the configured one, else the local broker, else a default SQLite file."""

from functools import cache

from epochfence.errors import ClusterError, UsageError, tag_not_found
from epochfence.log.file.paths import default_log_path, is_file_address, resolve_log_path, to_file_address
from epochfence.log.local_broker import BrokerDirectory, RunningBroker
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.text.formatting import shell_quote
from epochfence.text.setting_sources import refuse_unread_settings

log = Logger()

_METADATA_TIMEOUT_S = 5.0
SET_CLUSTER_HINT = (
    "set EPOCHFENCE_BOOTSTRAP_SERVERS, or bootstrap_servers in epochfence.toml, to the cluster's host:port"
)


def find_cluster(settings: Settings) -> str:
    """Return the configured bootstrap servers, or else the address of the running local broker.

    Raises ClusterError if there is neither, and UsageError if the settings name a file log or lack the SASL user that
    the local broker requires.
    """
    if settings.log is not None:
        message = (
            f"the log is {settings.log}, but this needs a Kafka cluster. Remove --log, EPOCHFENCE_LOG or the log "
            f"setting, and {SET_CLUSTER_HINT}"
        )
        raise tag_not_found("kafka_log", UsageError(message))
    if settings.bootstrap_servers:
        return settings.bootstrap_servers
    broker = BrokerDirectory().status()
    if broker is None:
        raise ClusterError(
            "no Kafka cluster is configured and no local broker is running: run `epochfence broker start`, or "
            f"{SET_CLUSTER_HINT}"
        )
    require_sasl_user(settings, broker)
    return broker.bootstrap_servers


def find_log(settings: Settings) -> str:
    """Return the log's address: `file:<path>` or a cluster's bootstrap servers.

    Using the default file, in the user's data directory, logs a warning. If that file exists, it wins over a local
    broker without the topics, since another program, such as the demo, may have started that broker.

    Raises UsageError if the file path is unusable, only an unread file names the log, or the settings lack the SASL
    user that the local broker requires.
    """
    if settings.log is not None:
        return to_file_address(resolve_log_path(settings.log))
    path = default_log_path()
    if settings.bootstrap_servers is not None:
        return find_cluster(settings)
    refuse_unread_settings()
    reason = "no local broker runs"
    if BrokerDirectory().status() is not None:
        if not path.exists() or _local_broker_has_topics(settings):
            return find_cluster(settings)
        reason = "the local broker has no topics"
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise UsageError(
            f"cannot create {path.parent} for the default log ({error.strerror}): choose a log, such as "
            "EPOCHFENCE_LOG=file:agent.epochfence"
        ) from None
    _warn_about_default_log(reason, to_file_address(path))
    return to_file_address(resolve_log_path(to_file_address(path)))


def _local_broker_has_topics(settings: Settings) -> bool:
    """Check for the `decisions` topic. Assume that it exists if the broker does not respond."""
    from confluent_kafka import KafkaException

    try:
        topics = BrokerDirectory().open_admin().list_topics(timeout=_METADATA_TIMEOUT_S).topics
    except KafkaException:
        return True
    return f"{settings.topic_prefix}decisions" in topics


@cache  # logged once for each process
def _warn_about_default_log(reason: str, address: str) -> None:
    log.warning(f"no cluster is named and {reason}: the log is {address}. EPOCHFENCE_LOG names another one")


def require_sasl_user(settings: Settings, broker: RunningBroker) -> None:
    if broker.clients is not None and "sasl.username" not in settings.kafka:  # `clients` is set only with SASL
        raise UsageError(
            f"the local broker needs a user. {broker.clients} has a config file for each role: pass one with --config "
            "or EPOCHFENCE_CONFIG"
        )


def format_log_options(settings: Settings, address: str) -> str:
    """Return the command-line options that select this log."""
    address_option = f"{'--log' if is_file_address(address) else '--bootstrap-servers'} {shell_quote(address)}"
    has_default_prefix = settings.topic_prefix == type(settings).model_fields["topic_prefix"].default
    return address_option if has_default_prefix else f"{address_option} --prefix {shell_quote(settings.topic_prefix)}"
