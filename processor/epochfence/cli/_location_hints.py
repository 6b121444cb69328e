"""Explains an error about a missing log, topic or cluster: which value was in effect, and where it was set."""

import os
import re
from pathlib import Path
from typing import Any

from epochfence.errors import UsageError

_SETTINGS_BY_ERROR = {
    r"there is no log at|holds no log yet|but this needs a Kafka cluster": ("log",),
    r"there is no topic|topics are missing": ("topic_prefix", "bootstrap_servers"),
    r"the cluster does not answer": ("bootstrap_servers",),
    r"^(no call matches|there is no (call|decision about call))": ("log", "bootstrap_servers"),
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


def explain_location(message: str, arguments: dict[str, Any]) -> str:
    """Return sentences to append to an error message, or "". `arguments` are those of the subcommand."""
    names = next((names for pattern, names in _SETTINGS_BY_ERROR.items() if re.search(pattern, message)), ())
    if not names or "bootstrap_servers" not in arguments or arguments.get("from_dir"):
        return ""
    from epochfence.settings import describe_origin, load_settings  # slow to import

    options = {name: arguments.get(option[2:].replace("-", "_")) for name, option in _OPTION_BY_SETTING.items()}
    try:
        settings = load_settings(**options)
    except UsageError:
        return ""
    text = ""
    for name in names:
        if (value := getattr(settings, name)) is None:
            continue
        origin = describe_origin(name) if options[name] is None else f"from {_OPTION_BY_SETTING[name]}"
        redacted = re.sub(r"^(?!file:).*@", "***@", value)
        text += f". The {name} setting is {redacted!r} ({origin})"
        if hint := _diagnose(value, message):
            text += f". {hint}"
    return text + _explain_dotenv()


def _explain_dotenv() -> str:
    path = Path(".env")
    try:
        text = path.read_text(errors="replace") if path.is_file() else ""  # a named pipe would block
    except OSError:
        return ""
    for name in re.findall(r"(?m)^(?:export )?(EPOCHFENCE_(?:LOG|BOOTSTRAP_SERVERS|TOPIC_PREFIX|CONFIG)) *=", text):
        if name not in os.environ:
            return f". {name} is in .env, which epochfence does not load: export the variable, or use epochfence.toml"
    return ""


def _diagnose(value: str, message: str) -> str:
    if re.search(r"\$[{(A-Za-z_]|%\w+%", value):
        return "It contains an unexpanded variable: write the value itself"
    if "the cluster does not answer" in message:
        return next((hint for pattern, hint in _ADDRESS_HINTS.items() if re.search(pattern, value.lower())), "")
    if "there is no log at" in message and not value.startswith(("file:/", "file:~")):
        return "A relative path starts at the working directory"
    return ""
