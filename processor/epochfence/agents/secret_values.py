"""Keep a text out of the log whose key in a dict is named like a secret, unless the tool declares it `logged`.

| where `{"password": "x"}` shows | what happens |
|---|---|
| in an argument | the call is refused |
| in the value of `before` | the call is refused, because its undo would write a mask back |
| in the answer | it is too late to refuse. The caller gets the whole answer, and the log gets it without that key |

Each check reads the JSON that would be stored, so what is `unlogged`, excluded or a `SecretStr` is already gone.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from epochfence.agents.secret_parameters import Path, is_named_like_secret, reject, suggest_logged
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.answers import CONVERTED, RETURN_VALUE, WITHHELD, serialize_result, with_bytes
from epochfence.agents.values.shapes import get_snapshot
from epochfence.errors import UsageError


class SecretInBeforeError(UsageError):
    """The old state has a secret, so the tool was not started."""


def reject_secrets_in_arguments(tool: FencedTool, arguments: Mapping[str, Any]) -> None:
    kwargs_name = tool.parameters.kwargs_name
    kwargs = {} if kwargs_name is None else arguments.get(kwargs_name, {})
    named = {name: value for name, value in arguments.items() if name != kwargs_name}
    found: list[Path] = [(name,) for name, value in kwargs.items() if _is_secret(name, value)]
    for name, value in (named | kwargs).items():
        if isinstance(value, dict | list):  # the keys between a parameter and a secret may be data, like an address
            found += [(name, key) for key in _find_secret_keys(value, tool.logged)]
    if not found:
        return
    try:
        reject(tool, found, can_annotate=False)
    except UsageError as error:
        tool.warn_once("a call was refused", what_to_do=str(error))  # a framework may show the error only to the model
        raise


def reject_secrets_in_before(tool: FencedTool, serialized: bytes) -> None:
    if keys := set(_find_secret_keys(json.loads(serialized)["value"], tool.logged)):
        raise SecretInBeforeError(
            f"{tool.name} was not started: its before= would store {', '.join(sorted(keys))} in the log as plain text. "
            f"If it is a secret, let before= leave it out. {suggest_logged(tool, keys)}"
        )


def serialize_for_log(tool: FencedTool, result: Any) -> tuple[dict[str, Any], bytes]:
    return withhold_secrets(tool, *serialize_result(tool.parameters.codecs["return"], result))


def withhold_secrets(tool: FencedTool, payload: dict[str, Any], encoded: bytes) -> tuple[dict[str, Any], bytes]:
    """Return an answer's payload, and its encoding, without the secret keys."""
    keys = set(_find_secret_keys(payload.get(RETURN_VALUE), tool.logged))
    if not keys:
        return payload, encoded
    tool.warn_once(
        "this tool's answer has a secret, which is not stored, so its undo and a repeated call do not get it",
        what_to_do=f"none, if they need no {', '.join(sorted(keys))}. {suggest_logged(tool, keys)}",
    )
    snapshot = get_snapshot(payload.get("shape"))  # a second copy of the answer
    shape = payload.get("shape") if snapshot is None else snapshot.regular_shape
    dropped: list[list[str | int]] = []
    value = _drop_secrets(payload[RETURN_VALUE], tool.logged, [], dropped)
    return with_bytes({RETURN_VALUE: value, "shape": shape, CONVERTED: True, WITHHELD: dropped})


def _find_secret_keys(value: Any, logged: frozenset[str]) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            if isinstance(item, dict | list):
                yield from _find_secret_keys(item, logged)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key in logged:
                continue
            if _is_secret(key, item):
                yield key
            elif isinstance(item, dict | list):
                yield from _find_secret_keys(item, logged)


def _drop_secrets(value: Any, logged: frozenset[str], path: list[str | int], dropped: list[list[str | int]]) -> Any:
    """Add the path of each key that is left out to `dropped`."""
    if isinstance(value, list):
        return [_drop_secrets(item, logged, [*path, index], dropped) for index, item in enumerate(value)]
    if not isinstance(value, dict):
        return value
    kept = {}
    for key, item in value.items():
        if key in logged:
            kept[key] = item
        elif _is_secret(key, item):
            dropped.append([*path, key])
        else:
            kept[key] = _drop_secrets(item, logged, [*path, key], dropped)
    return kept


def _is_secret(key: str, value: Any) -> bool:
    """A text of asterisks is a mask, such as that of a `SecretStr`."""
    if isinstance(value, list):
        return is_named_like_secret(key) and any(_is_secret(key, item) for item in value)
    return isinstance(value, str) and is_named_like_secret(key) and bool(value.strip("*"))
