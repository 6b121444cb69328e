"""Explain invalid settings, and warn of valid ones that are unlikely to do what was meant.

`overrides` are the keywords that the program passed. `fields` is `Settings.model_fields`, which is passed in because
`settings.py` imports this module.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Literal

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from epochfence.errors import SettingsError
from epochfence.logger import Logger
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.text.setting_hints import explain_unexpanded, find_similar_name
from epochfence.text.setting_sources import ENV_PREFIX, format_source, get_settings_path
from epochfence.text.time_units import suspect_round_seconds

log = Logger()

_Fields = Mapping[str, FieldInfo]
_Syntax = Literal["file", "variable", "keyword"]

_VARIABLE_ONLY = ("config", "broker_dir", "kafka_image", "mcp_token", "webhook", "console_token", "test_cluster")
"""Documented variables that have no key in the settings file."""
_NON_SETTING_VARIABLES = (
    "|".join(_VARIABLE_ONLY).upper()
    # For builds and tests.
    + r"|BASE_IMAGE|COMPILE|TEST_.*|REQUIRE_ALL_RINGS|RING_CLUSTER|KILL_(EVERY|ROUNDS)|JAVA21_HOME"
    # Kubernetes sets these for a service with a name like `epochfence…`.
    r"|(.*_)?SERVICE_(HOST|PORT.*)|(.*_)?PORT(_[0-9]+_.*)?"
)
"""Known `EPOCHFENCE_*` variables that are not settings, and so cause no warning."""
_LONG_DURATIONS = ("retention_ms", "outcomes_retention_ms", "watchdog_grace_ms", "max_timeout_wait_ms")
"""Checked for a wrong unit. The other times are short, or have a minimum that rejects seconds."""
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
_KAFKA_LOGIN_NAMES = r"(kafka_+)?((sasl|ssl|tls|security)(_.*)?|user(name)?|password|api_(key|secret))"
"""As variables these are ignored, so clients would connect without a login or TLS."""


def warn_of_unknown_variables(fields: _Fields) -> None:
    for variable in os.environ:
        if variable.upper().startswith(ENV_PREFIX):
            name = variable[len(ENV_PREFIX) :].lower()
            if name not in fields and not re.fullmatch(_NON_SETTING_VARIABLES, name.upper()):
                _warn_once(f"{variable} is ignored: {_format_unknown_setting(name, 'variable', fields)}")


def warn_of_suspect_values(values: Mapping[str, Any], overrides: dict[str, Any]) -> None:
    """`values` has the settings that the user set, after validation."""
    for name in _LONG_DURATIONS:
        if values.get(name) is not None and (warning := suspect_round_seconds(name, values[name])):
            _warn_once(warning, source=format_source(name, overrides))
    for name, problem in _find_suspect_values(values):
        _warn_once(f"{format_source(name, overrides)} {problem}")
    if not values.get("token_provider"):  # a provider implies SASL_SSL
        _warn_of_missing_protocol(values.get("kafka", {}))


def _find_suspect_values(values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (setting, problem)."""
    if (size := values.get("max_body_bytes")) and size < 1_000:
        yield "max_body_bytes", f"is in bytes, so bodies over {size} bytes are rejected. For {size} kB, write {size}000"
    if str(values.get("store_directory")).startswith("$"):
        yield "store_directory", "is used as a literal path: write a local directory, without a variable"
    for name, value in values.get("kafka", {}).items():
        if re.fullmatch(r"\$\{.+\}|\$[A-Z]+_[A-Z_]+", str(value)):
            yield "kafka", f'has an unexpanded variable in {name}: set EPOCHFENCE_KAFKA to {{"{name}": "VALUE"}}'
        if name.endswith(".ms") and re.fullmatch(r"[\d.]+ ?(?!ms|milli)[a-z]+", str(value).lower()):
            yield "kafka", f"has a unit in {name}, which is ignored: write a number of milliseconds, as 5000 for 5 s"


def _warn_of_missing_protocol(properties: Mapping[str, Any]) -> None:
    if "security.protocol" in properties:  # even PLAINTEXT, which may turn a shared file's login off on purpose
        return
    for family, protocol in (("sasl", "SASL_SSL (or SASL_PLAINTEXT without TLS)"), ("ssl", "SSL")):
        if any(name.partition(".")[0] == family for name in properties):
            _warn_once(
                f"{family}.* under [kafka] is ignored, so clients connect without a login or TLS: "
                f"set security.protocol to {protocol}"
            )
            return


@cache
def _warn_once(warning: str, **details: str) -> None:
    log.warning(warning, **details)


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
    elif name == "log" and detail["input"] == "file:":
        advice = "the path is empty: write file:PATH, with no space after the colon"
    elif name == "kafka" and syntax == "file" and isinstance(detail["input"], list):
        advice = f"must be one table, with single brackets; {advice}"
    elif name.endswith("_ms"):
        advice += " (in milliseconds)"
        if name == "retention_ms" and detail["input"] in (-1, "-1"):  # Kafka's value for "forever"
            advice += ". A file log has no limit if you remove the setting. On Kafka, write a long time"
    elif name.endswith("_bytes"):
        advice += " (in bytes)"
    elif detail["type"].startswith("bool"):
        advice = "write true or false"
    advice += explain_unexpanded(name, detail["input"])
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
    setting = find_similar_name(name.lower().removeprefix(ENV_PREFIX.lower()), [*fields, *_VARIABLE_ONLY])
    if not setting:
        return f"{problem}; remove it, or use one of {', '.join(fields)} (for Kafka client properties)"
    variable = ENV_PREFIX + setting.upper()
    if setting in _VARIABLE_ONLY:
        return f"{problem}; did you mean the environment variable {variable}?"
    suggestion = variable if syntax == "variable" else f"`{setting}`"
    return f"{problem}; did you mean {suggestion}? {_format_example(setting, syntax, fields)}"
