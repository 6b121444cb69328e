"""Completes an error about a missing log, topic or cluster: which value was in effect, and where it was set."""

from typing import Any

from epochfence.errors import Missing, UsageError

_SETTINGS_BY_MISSING: dict[Missing, tuple[str, ...]] = {
    "log_file": ("log",),
    "log_content": ("log",),
    "usable_log": ("log",),
    "kafka_log": ("log",),
    "topic": ("topic_prefix", "bootstrap_servers"),
    "cluster_response": ("bootstrap_servers",),
    "call": ("log", "bootstrap_servers"),
}
_OPTION_BY_SETTING = {"log": "--log", "bootstrap_servers": "--bootstrap-servers", "topic_prefix": "--prefix"}


def explain_location(missing: Missing | None, arguments: dict[str, Any]) -> str:
    """Return sentences to append to an error message, or "". `arguments` are those of the subcommand."""
    if missing is None or "bootstrap_servers" not in arguments or arguments.get("from_dir"):
        return ""
    from epochfence.settings import load_settings  # slow to import
    from epochfence.text.setting_sources import describe_origin

    typed = {name: arguments.get(option[2:].replace("-", "_")) for name, option in _OPTION_BY_SETTING.items()}
    try:
        settings = load_settings(**typed)
    except UsageError:
        return ""
    text = ""
    for name in _SETTINGS_BY_MISSING[missing]:
        if (value := getattr(settings, name)) is None:
            continue
        origin = describe_origin(name) if typed[name] is None else f"from {_OPTION_BY_SETTING[name]}"
        text += f". The {name} setting is {value!r} ({origin})"
    if missing == "log_file" and settings.log is None:
        text += ". No log is configured: use --log file:PATH, or set EPOCHFENCE_BOOTSTRAP_SERVERS for Kafka"
    return text
