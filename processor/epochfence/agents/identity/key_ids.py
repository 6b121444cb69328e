"""Derive the call_id of a tool with a business key, and the ids that the same call may have had before a deploy.

With `@fenced(key="order")`, the id of `charge(order=42)` is derived from the tool's name and the key's text, "42". A
deploy between a crash and the retry can change either, say by renaming `pay` to `charge`. The retry must still find the
first call in the log, so `derive_key_ids` combines every name of the tool with every past spelling of the key.
"""

from contextlib import suppress
from typing import Any, NamedTuple

from epochfence.agents.identity.key_text import format_key, list_former_key_texts
from epochfence.agents.legacy.identities import list_legacy_key_texts
from epochfence.agents.scope.call_sites import ModelCall
from epochfence.agents.tool_options import ArgumentsCallback
from epochfence.agents.values.arguments import CallArguments, CallbackArguments
from epochfence.clients import call_ids


class KeyIds(NamedTuple):
    current: str
    earlier: list[str]
    """Ids under the tool's former names or the key's former spellings."""
    legacy: list[str]
    """Ids in the formats used before 0.4.0. Today another key may have such an id, so only old calls may match."""


def derive_key_ids(
    keys: list[Any],
    arguments: CallArguments,
    key_function: ArgumentsCallback,
    former_names: list[str],
    model_call: ModelCall | None,
) -> KeyIds:
    """`keys[0]` is the key. The rest are what `key_function` returns for the arguments as old releases passed them."""
    secrets = arguments.unlogged_texts  # must not appear in an id
    key = keys[0]
    ids = []
    legacy_ids = []
    for name in (arguments.name_in_log, *former_names):
        text = format_key(key, name, secrets)
        # A field that has its default value may be new, so also try the key without it.
        texts = [text, *list_former_key_texts(key, name, secrets, _list_defaulted_parameters(arguments, key))]
        texts += _list_raw_argument_key_texts(arguments, key_function, model_call, name)
        ids += [call_ids.for_business_key(name, variant) for variant in texts]
        legacy_texts = list_legacy_key_texts(arguments, keys, name, text)
        legacy_ids += [call_ids.for_business_key(name, variant) for variant in legacy_texts if variant not in texts]
    current, *earlier = dict.fromkeys(ids)
    return KeyIds(current, earlier, legacy=list(dict.fromkeys(legacy_ids)))


def _list_defaulted_parameters(arguments: CallArguments, key: Any) -> list[str]:
    """Return the parameters that have their default value, if the key is the whole dict of arguments."""
    is_keyed_by_all_arguments = key is arguments.values
    if not is_keyed_by_all_arguments:
        return []
    return [name for name, default in arguments.tool.defaults.items() if (arguments.values[name] == default) is True]


def _list_raw_argument_key_texts(
    arguments: CallArguments, key_function: ArgumentsCallback, model_call: ModelCall | None, name: str
) -> list[str]:
    """Return the key's text for the model's raw JSON arguments, if the adapter formerly passed them unconverted."""
    if model_call is not None and model_call.was_unconverted:
        with suppress(Exception):  # the key function may need the converted values
            raw_values = CallbackArguments({**arguments.values, **(model_call.arguments or {})}, arguments.instance)
            return [format_key(key_function(raw_values), name, arguments.unlogged_texts)]
    return []
