"""Refuse settings that would be ignored or misread in silence, and explain invalid ones.

`overrides` are the keywords that the program passed. `fields` is `Settings.model_fields`, which is passed in because
`settings.py` imports this module.
"""

import json
import os
import re
import tomllib
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Any, Literal

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from epochfence.errors import SettingsError, UsageError
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.text.setting_sources import ENV_PREFIX, format_source, get_settings_path

_Fields = Mapping[str, FieldInfo]
_Syntax = Literal["file", "variable", "keyword"]

_VARIABLE_ONLY = (
    "config",
    "broker_dir",
    "kafka_image",
    "mcp_token",
    "webhook",
    "console_token",
    "http_token",
    "test_cluster",
)
"""Documented variables that have no key in the settings file."""
_DEVELOPMENT_VARIABLES = r"base_image|compile|kafka_port|test_.*|require_all_rings|ring_cluster|kill_.*|java21_home"
_KUBERNETES_VARIABLES = r"(.*_)?(service_host=|service_port(_.*)?=|port=(tcp|udp|sctp)://|port_\d+_(tcp|udp|sctp)).*"
"""Matches `name=value`. Kubernetes sets these for each Service whose name begins with `epochfence`."""
_EXAMPLES = {
    "bootstrap_servers": '"kafka-1:9092,kafka-2:9092"',
    "log": '"file:agent.epochfence"',
    "topic_prefix": '"billing."',
    "outcomes_retention_ms": "2592000000",
    "store_directory": '"/var/lib/epochfence"',
    "schema_registry_url": '"http://registry:8081"',
    "skip_topic_settings": '["segment.ms"]',
    "digest_keys": '["NEW_KEY", "OLD_KEY"]',
    "token_provider": '"auth:fetch_token"',
    "keyring": '"agent.keyring"',
    "key_wrapper": '"keys:wrapper"',
    "kafka": '{ "security.protocol" = "SSL" }',
}
"""In TOML. For any other setting, the example is its default."""
_FORMAT_ADVICE = {
    "log": "write file:PATH for the event log. For Kafka, use --bootstrap-servers or `bootstrap_servers`",
    "slot": "write one string of 1 to 64 letters, digits, dots, hyphens or underscores",
    "metrics_address": "write HOST:PORT, or an empty value to turn metrics off",
    "token_provider": "write MODULE:FUNCTION, without a directory, .py or parentheses",
    "kafka": "write client properties as a [kafka] table, or as JSON in a variable. Brokers go in `bootstrap_servers`",
    "store_directory": "write the directory's path in quotes, or remove the setting",
    "bootstrap_servers": "write one string",
    "schema_registry_url": "write one URL, or remove the setting",
    "rules_version": f"write an integer from 1 to {RULES_VERSION}, or remove the setting to use the newest rules",
}
_KAFKA_PROTOCOLS = {"plaintext", "ssl", "sasl_plaintext", "sasl_ssl"}
_KAFKA_LOGIN_NAMES = r"(kafka_+)?((sasl|ssl|tls|security)(_.*)?|user(name)?|password|api_(key|secret))"


def refuse_foreign_address(servers: str) -> None:
    """Kafka's client would take any URL for a broker's, and its errors would quote the password."""
    schemes = {scheme.lower() for scheme in re.findall(r"([\w+.-]{1,30})://", servers)}
    if foreign := schemes - _KAFKA_PROTOCOLS:
        raise UsageError(
            f"the log cannot be at a {min(foreign)}:// URL. It is on Kafka, written HOST:PORT, or in a file, written "
            "file:agent.epochfence. A database can hold only a journal"
        )
    if "@" in servers:
        raise UsageError("a broker's address takes no user or password: put them into the [kafka] settings")


def refuse_unknown_variables(fields: _Fields) -> None:
    """An empty variable counts as unset, whatever its name."""
    problems = []
    for variable in os.environ:
        if variable.upper().startswith(ENV_PREFIX) and (value := os.environ.get(variable)):
            name = variable[len(ENV_PREFIX) :].lower()
            if name not in fields and not _has_other_use(name, value):
                problems.append((name, f"variable {variable}", _format_unknown_setting(name, "variable", fields)))
    if problems:
        raise SettingsError(problems)


def _has_other_use(name: str, value: str) -> bool:
    if name in _VARIABLE_ONLY or re.fullmatch(_DEVELOPMENT_VARIABLES, name):
        return True
    return re.fullmatch(_KUBERNETES_VARIABLES, f"{name}={value}") is not None


def refuse_missing_protocol(properties: Mapping[str, Any]) -> None:
    """Without `security.protocol`, librdkafka connects in plain text. PLAINTEXT may turn a shared file's login off."""
    if properties.get("security.protocol"):
        return
    for family, protocol in (("sasl", "SASL_SSL"), ("ssl", "SSL")):
        if any(family in name.split(".") for name in properties):
            raise UsageError(
                f"[kafka] has {family}.* but no security.protocol, so clients would connect without a login or TLS: "
                f'add "security.protocol" = "{protocol}", or the protocol of your brokers\' listener'
            )


def refuse_misplaced_settings(properties: Mapping[str, Any], settings: Collection[str]) -> None:
    """In TOML, every line below `[kafka]` belongs to that table. A program on a file log never reads the table."""
    for name in properties:
        if name in settings:
            raise UsageError(f"{name} is under [kafka], but is a setting of epochfence: move it above [kafka]")


def refuse_units(properties: Mapping[str, Any]) -> None:
    """librdkafka reads "5s" as 5 ms."""
    for name, value in properties.items():
        if name.endswith(".ms") and re.fullmatch(r"[\d.]+ ?(?!ms|milli)[a-z]+", str(value).lower()):
            raise UsageError(f"{name} under [kafka] takes no unit: write a number of milliseconds, as 5000 for 5 s")


def refuse_retention_in_seconds(name: str, value_ms: int) -> None:
    """Refuse a retention that is round only in seconds, such as 86400. Calls would expire 1,000 times too early."""
    is_days = value_ms % 86_400 == 0 and value_ms % 60_000 != 0
    is_hours = value_ms % 3_600 == 0 and value_ms % 1_000 != 0
    if is_days or is_hours:
        raise UsageError(
            f"{name} is in milliseconds, so {value_ms} is only {value_ms / 1000:g} s. For {value_ms // 3_600} h, write "
            f"{name} = {value_ms * 1000}. If you mean the short time, add 1"
        )


def explain_errors(error: ValidationError, overrides: dict[str, Any], fields: _Fields) -> SettingsError:
    """Restate pydantic's error with the source and the fix of each problem, and without values, which may be secret."""
    details = sorted(error.errors(), key=lambda detail: detail["type"] != "extra_forbidden")  # unknown names first
    return SettingsError([_explain_error(detail, overrides, fields) for detail in details])


def _explain_error(detail: ErrorDetails, overrides: dict[str, Any], fields: _Fields) -> tuple[str, str, str]:
    """Return (setting, where it was set, advice)."""
    name = str(detail["loc"][0])
    source = format_source(name, overrides)
    syntax: _Syntax = "keyword" if name in overrides else "variable" if source in os.environ else "file"
    if detail["type"] == "extra_forbidden":
        if syntax == "keyword":
            return name, "keyword", _format_unknown_setting(name, "keyword", fields)
        return name, f"key in {get_settings_path()}", _format_unknown_setting(name, "file", fields)
    advice = _FORMAT_ADVICE.get(name) or detail["msg"].replace("Input should", "must").partition(", unable to")[0]
    if detail["type"] == "url_as_path":
        advice = detail["msg"]
    elif name == "log" and "://" in str(detail["input"]):
        advice = f"the log is a local file or Kafka, and cannot be a URL or a database server; {advice}"
    elif name.endswith("_ms"):
        advice += " (in milliseconds)"
        if name == "retention_ms" and detail["input"] in (-1, "-1"):  # Kafka's value for "forever"
            advice += ". A file log has no limit if you remove the setting. On Kafka, write a long time"
    elif name.endswith("_bytes"):
        advice += " (in bytes)"
    elif detail["type"].startswith("bool"):
        advice = "write true or false"
    return name, source, f"{advice}. {_format_example(name, syntax, fields)}"


def _format_example(setting: str, syntax: _Syntax, fields: _Fields) -> str:
    value = _EXAMPLES.get(setting) or json.dumps(fields[setting].default)
    if syntax == "file":
        return f"Example: {setting} = {value}"
    parsed = tomllib.loads(f"value = {value}")["value"]
    return f"Example: {parsed!r}" if syntax == "keyword" else f"Example: {json.dumps(parsed)}"


def _format_unknown_setting(name: str, syntax: _Syntax, fields: _Fields) -> str:
    problem = f"there is no setting `{name}`"
    if re.fullmatch(_KAFKA_LOGIN_NAMES, name.replace(".", "_")):
        return f"{problem}; put Kafka client properties under [kafka], or in EPOCHFENCE_KAFKA as JSON"
    typed = name.lower().removeprefix(ENV_PREFIX.lower())
    matches = get_close_matches(typed, [*fields, *_VARIABLE_ONLY], n=1, cutoff=0.75)
    if not matches:
        return f"{problem}; remove it, or use one of {', '.join(fields)} (for Kafka client properties)"
    (setting,) = matches
    variable = ENV_PREFIX + setting.upper()
    if setting in _VARIABLE_ONLY:
        return f"{problem}; did you mean the environment variable {variable}?"
    suggestion = variable if syntax == "variable" else f"`{setting}`"
    return f"{problem}; did you mean {suggestion}? {_format_example(setting, syntax, fields)}"
