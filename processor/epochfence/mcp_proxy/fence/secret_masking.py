"""Masks a call's secrets before anything is stored. The server and the waiting client see the real values.

Arguments in the tool's `unlogged` setting are always masked, and further secrets are detected by name and schema.
A secret that a result or an error echoes is masked there too.

An undo or lookup takes its arguments from the log. If it needs one that is detected as a secret, the call is refused
until the table has `unlogged`. With that setting, the arguments that its paths name are stored.
"""

import json
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from epochfence.mcp_proxy.client_environment import MASK
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.json_paths import parse_path
from epochfence.mcp_proxy.transport.tool_hints import ListedTool, as_object, get_properties
from epochfence.text import secret_masking as detection
from epochfence.text.names import split_singular_words

_MIN_SECRET_LENGTH = 4
"""Shorter secrets are masked only in their own argument, because they would match too much unrelated text."""
_BOOLEAN_STRINGS = ("true", "false")
"""`USE_AUTH=true` must not mask every `true` in a result."""
_LABEL_KEYS = {"name", "key", "field", "header", "variable", "option", "setting", "property", "attribute", "label"}
_COMMAND_KEYS = {"command", "cmd", "arg", "argv", "argument"}


class SecretMasker:
    """Collects the secrets of one call. `masked_arguments` is the copy to store."""

    def __init__(self, server: ServerConfig, tool: ToolConfig, listed_tool: ListedTool | None, arguments: Any) -> None:
        self._secret_strings: set[str] = set()
        self._schema = {} if listed_tool is None else listed_tool.input_schema
        unlogged_names = tool.unlogged or ()
        unlogged = {name: self._register_secret(value) for name, value in arguments.items() if name in unlogged_names}
        self.masked_arguments: dict[str, Any] = arguments | unlogged
        if tool.unlogged != []:  # an explicit `unlogged = []` turns the detection off
            # An error may quote the server's command line or URL.
            self._register_secret(detection.find_secrets_in_command(server.command or [server.url or ""]))
            needed = {name for path in tool.helper_paths for name in parse_path(path)[1:2]} if tool.unlogged else set()
            others = {name: value for name, value in self.masked_arguments.items() if name not in needed}
            self.masked_arguments |= self._mask_likely_secrets(others, self._schema)
        self.masked_arguments = self.mask(self.masked_arguments)
        self.has_secrets = bool(self._secret_strings) or self.masked_arguments != arguments

    def mask(self, value: Any) -> Any:
        if not self._secret_strings:
            return value
        if isinstance(value, dict):
            return {name: child if name == "type" else self.mask(child) for name, child in value.items()}
        if isinstance(value, list):
            return [self.mask(child) for child in value]
        if isinstance(value, str):
            for secret in sorted(self._secret_strings, key=len, reverse=True):
                value = value.replace(secret, MASK)
        return MASK if type(value) is int and str(value) in self._secret_strings else value

    def _register_secret(self, value: Any) -> str:
        """Register the strings in a value as secrets, with their JSON- and Python-escaped forms. Return the mask."""
        if isinstance(value, dict | list):
            for child in value.values() if isinstance(value, dict) else value:
                self._register_secret(child)
        elif type(value) in (str, int):
            text = str(value)
            if len(text) >= _MIN_SECRET_LENGTH and text not in _BOOLEAN_STRINGS:
                quoted_forms = json.dumps(text), json.dumps(text, ensure_ascii=False), repr(text)
                self._secret_strings |= {text, *(quoted[1:-1] for quoted in quoted_forms)}
        return MASK

    def _flatten_schema(self, schema: Mapping[str, Any]) -> Mapping[str, Any]:
        """Merge `anyOf` alternatives and `$ref` targets into one schema."""
        definitions = as_object(self._schema.get("$defs"))
        alternatives = schema["anyOf"] if isinstance(schema.get("anyOf"), list) else []
        for variant in map(as_object, [schema, *alternatives]):
            ref_name = str(variant.get("$ref")).rpartition("/")[2]
            schema = {**schema, **variant, **as_object(definitions.get(ref_name))}
        return schema

    def _mask_likely_secrets(self, value: Any, schema: Mapping[str, Any], name: str = "") -> Any:
        schema = self._flatten_schema(schema)
        if detection.is_secret_name(name) or schema.get("format") == "password" or schema.get("writeOnly") is True:
            return value if value is None or isinstance(value, bool) else self._register_secret(value)
        if isinstance(value, dict):
            fields = get_properties(schema)
            return {
                key: self._mask_likely_secrets(child, fields.get(key, {}), _get_effective_name(key, value))
                for key, child in value.items()
            }
        if isinstance(value, list):
            items = [self._mask_likely_secrets(child, as_object(schema.get("items"))) for child in value]
            if not name and len(items) == 2 and isinstance(items[0], str) and detection.is_secret_name(items[0]):
                # A name-value pair, such as ["API_KEY", "…"].
                return [items[0], self._register_secret(value[1])]
            is_command = not _COMMAND_KEYS.isdisjoint(split_singular_words(name))
            return [self._mask_list_item(*pair, is_command=is_command) for pair in pairwise(["", *items])]
        if isinstance(value, str):
            self._register_secret(detection.find_secrets_in_text(value))
        return value

    def _mask_list_item(self, previous: Any, item: Any, *, is_command: bool) -> Any:
        """Mask the secret in lists such as `["--token", "…"]` or `["DB_PASS=…"]`."""
        if type(item) not in (str, int):
            return item
        previous_text = previous if isinstance(previous, str) else ""
        secret = detection.find_secret_in_item(previous_text, str(item), is_command=is_command)
        return str(item).removesuffix(secret) + self._register_secret(secret) if secret else item


def _get_effective_name(key: str, members: dict[str, Any]) -> str:
    """Return `key`, or the secret name that a sibling gives it, as in `{"name": "API_KEY", "value": "…"}`."""
    if split_singular_words(key)[-1:] != ["value"]:
        return key
    labels = [str(members[name]) for name in members if _LABEL_KEYS.intersection(split_singular_words(name)[-1:])]
    return next(filter(detection.is_secret_name, labels), key)
