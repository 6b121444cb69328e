"""Explains an error about a missing log, topic or cluster: which value was in effect, and where it was set."""

import os
import re
import shlex
from pathlib import Path
from typing import Any

from epochfence.cli._file_arguments import explain_non_log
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
_ADDRESS_HINTS = {
    r"^file:|\.epochfence$": "For a file log, use --log file:PATH instead",
    r"^\[\s*[\"']|;": "Separate brokers with commas only, as in kafka-1:9092,kafka-2:9092",
    r"(?<!plaintext)(?<!ssl)://|@": "It is not a Kafka address: write HOST:PORT, without a scheme or a user",
    r"^:?\d+$": "It has no host: write HOST:PORT",
    r"(^|,)[^:,]+(,|$)": "It has no port, so 9092 was tried: write HOST:PORT",
    r":(2181|8081|8082|9464)\b": "That port usually belongs to another service. Kafka's default is 9092",
}


def explain_location(missing: Missing | None, arguments: dict[str, Any]) -> str:
    """Return sentences to append to an error message, or "". `arguments` are those of the subcommand."""
    if missing is None or "bootstrap_servers" not in arguments or arguments.get("from_dir"):
        return ""
    from epochfence.settings import load_settings  # slow to import
    from epochfence.text.setting_hints import explain_unexpanded, explain_unread_files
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
        redacted = re.sub(r"^(?!file:).*@", "***@", value)
        text += f". The {name} setting is {redacted!r} ({origin})"
        if unexpanded := explain_unexpanded(name, value):
            text += unexpanded
        elif hint := _diagnose(value, missing):
            text += f". {hint}"
    if missing == "log_file" and settings.log is None:
        text += ". No log is configured: use --log file:PATH, or set EPOCHFENCE_BOOTSTRAP_SERVERS for Kafka"
    if missing in ("log_file", "usable_log"):
        text += _suggest_nearby_logs(settings.log or "")
    return f"{text}. {unread}" if (unread := explain_unread_files()) else text


def _suggest_nearby_logs(address: str) -> str:
    configured = os.path.realpath(address.removeprefix("file:"))
    names = [path.name for path in Path().glob("?*.epochfence") if os.path.realpath(path) != configured]
    options = [f"--log {shlex.quote(f'file:{name}')}" for name in sorted(names)[:3]]
    return f". For a log in this directory, use {' or '.join(options)}" if options else ""


def _diagnose(value: str, missing: Missing) -> str:
    if missing == "usable_log":
        return explain_non_log(value.removeprefix("file:"))
    if missing == "cluster_response":
        return next((hint for pattern, hint in _ADDRESS_HINTS.items() if re.search(pattern, value.lower())), "")
    if missing == "log_file" and not value.startswith(("file:/", "file:~")):
        return "A relative path starts at the working directory"
    return ""
