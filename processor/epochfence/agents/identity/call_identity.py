"""Derive the identity that deduplicates a call of a fenced function.

Invocations with the same identity run the tool once and share its result. The first source that applies is used:

1. the tool's business key, as in `@fenced(key="order")`
2. the id of the model's tool call
3. the call's position in the enclosing step

An identity also lists the ids that the call had under older versions of the tool or of epochfence, so that a retry
after a deploy still finds it.
"""

import sys
import warnings
from contextlib import suppress
from typing import Any

from epochfence.agents.history.model_messages import KeyConflictWarning, RepeatedCallWarning
from epochfence.agents.identity.changed_tools import Comparison
from epochfence.agents.identity.key_text import earlier_key_texts, key_text
from epochfence.agents.identity.method_objects import is_by_texts, texts_of
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.call_sites import CallSite, ModelCall
from epochfence.agents.tool_options import NOT_SAID, FenceInterface, OfArguments
from epochfence.agents.values.arguments import Given, Values
from epochfence.agents.values.stored_arguments import OBJECT
from epochfence.calls import Identity, Key
from epochfence.calls.identity import StepIdentity
from epochfence.calls.key_conflicts import KeyConflict
from epochfence.clients import call_ids
from epochfence.compat.agents.legacy_identities import is_older_than_0_4_0, legacy_key_texts
from epochfence.errors import UsageError


class NoKeyError(UsageError):
    """The tool's `key` function could not derive a key from the arguments."""


def identity_of(fence: FenceInterface, given: Given, site: CallSite | None, model_call: ModelCall | None) -> Identity:
    """Return the call's identity, or raise UsageError. Pass `model_call` only if the model requested this very call."""
    tool = given.tool
    if tool.key is not None:
        return _by_key(fence, given, tool.key, site, model_call)
    if site is None and call_sites.IS_IN_UNDO.get():
        raise UsageError(
            f"{tool.name} is fenced, and an undo must not call it, because each run of an undo must reach the "
            "backend. Move its work into a function without @fenced, and call that from both"
        )
    comparison = Comparison(given, [fence.in_log(name) for name in tool.was], fence.lacks_tool)
    try:
        if site is None:
            raise UsageError(
                "call it within fence.step(…), or give the fence to the agent that calls it. A thread that a step "
                "starts needs epochfence.agents.carry(function)"
            )
        if model_call is None:
            return _in_step(fence, given, site.step, comparison)
        return _of_model(given, site, model_call, comparison)
    except UsageError as error:
        raise UsageError(
            f"{tool.name} is fenced, and the call has no identity: {error}. A tool with a key needs nothing "
            "else: @fenced(key=…). In a unit test, `with epochfence.testing.unfenced():` calls the tool directly"
        ) from error


def what_of(given: Given) -> str:
    """Return a string that identical calls share within one attempt of a step."""
    return f"{given.tool.name} {given.what}"


def _of_model(given: Given, site: CallSite, call: ModelCall, comparison: Comparison) -> Identity:
    call_id = site.salted(call.identity()).call_id
    earlier = []
    if call.earlier is not None and not site.salt:
        earlier = [identity.call_id for identity in call.earlier()]
    changed_id = None
    if not call.refuse_changes:
        changed_id = call_ids.for_business_key("changed", call_id, given.name, given.digest)
    return Identity(
        call_id, is_same=comparison.is_same, changed_id=changed_id, earlier=earlier, doubt_about=comparison.doubt_about
    )


def _in_step(fence: FenceInterface, given: Given, step: call_sites.Step, comparison: Comparison) -> Identity:
    slots = step.slots(fence)
    what = what_of(given)
    if step.repeats and given.owner is not NOT_SAID:
        _refuse_unknown_object(given, step.owners.setdefault(what, given.owner))
    if what in step.returned:
        warnings.warn(
            f"{given.tool.name} was called a second time with equal arguments in one step. It gets the first "
            'answer, and does not run. Write fence.step(…, repeats="new") if each call is meant to run',
            RepeatedCallWarning,
            stacklevel=_level_of_caller(),
        )
    return StepIdentity(slots, what, comparison.is_same, comparison.doubt_about)


def _refuse_unknown_object(given: Given, first: object) -> None:
    """Raise UsageError if an identical method call in this step may have been made on a different instance."""
    if first is given.owner:
        return
    is_unsure = is_by_texts(given.stored.digests.get(OBJECT)) or texts_of(first) != texts_of(given.owner)
    if is_unsure and (first == given.owner) is not True:
        raise UsageError("another object has made an equal call in this step. Give each its own attribute `id`")


def _level_of_caller() -> int:
    """Return the `stacklevel` of the first frame outside this package."""
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("epochfence."):
        frame = frame.f_back
        level += 1
    return level


def _by_key(
    fence: FenceInterface, given: Given, key_of: OfArguments, site: CallSite | None, call: ModelCall | None
) -> Key:
    earlier_names = [fence.in_log(name) for name in given.tool.was]
    ids, legacy_ids = _ids_by_format(given, key_of, earlier_names, call)
    step = ""
    if site is not None and call is None:
        with suppress(UsageError):
            slots = site.step.slots(fence)
            slots.keyed_call_count += 1
            step = slots.name
    return Key(
        ids[0],
        earlier=ids[1:],
        step=step,
        legacy=legacy_ids,
        is_legacy=is_older_than_0_4_0,
        differences=Comparison(given, earlier_names, fence.lacks_tool).differing_parameters,
        refuses_conflicts=call is not None,
    )


def warn_of_conflict(tool: str, conflict: KeyConflict) -> None:
    """Warn that the caller gets the outcome of an earlier call with the same key but different arguments."""
    conflict.log_warning(tool)
    text = f"{tool}: {conflict} The earlier call is {conflict.call_id}"
    warnings.warn(text, KeyConflictWarning, stacklevel=_level_of_caller())


def ids_of_key(given: Given, key_of: OfArguments, earlier_names: list[str], call: ModelCall | None) -> list[str]:
    """Return a keyed call's call_id, followed by its ids under older versions of the tool or of epochfence.

    Raises UsageError if the arguments yield no key.
    """
    ids, legacy_ids = _ids_by_format(given, key_of, earlier_names, call)
    return ids + legacy_ids


def _ids_by_format(
    given: Given, key_of: OfArguments, earlier_names: list[str], call: ModelCall | None
) -> tuple[list[str], list[str]]:
    """Return (ids in the current format, ids used only before 0.4.0)."""
    hidden = given.hidden_texts
    keys = _keys(given, key_of, call)
    ids = []
    legacy_ids = []
    for name in (given.name, *earlier_names):
        text = key_text(keys[0], name, hidden)
        texts = [text, *earlier_key_texts(keys[0], name, hidden, _optional_names(given, keys[0]))]
        if call is not None and call.was_unconverted:
            with suppress(Exception):  # the key's function may need the converted values
                sent = Values({**given.values, **(call.arguments or {})}, given.owner)
                texts.append(key_text(key_of(sent), name, hidden))
        ids += [call_ids.for_business_key(name, each) for each in texts]
        legacy = legacy_key_texts(given, keys, name, text)
        legacy_ids += [call_ids.for_business_key(name, each) for each in legacy if each not in texts]
    return list(dict.fromkeys(ids)), list(dict.fromkeys(legacy_ids))


def _keys(given: Given, key_of: OfArguments, call: ModelCall | None) -> list[Any]:
    """Return the current key, then the keys for the argument layouts that older releases passed to `key_function`.

    Raises NoKeyError if none yields a key.
    """
    views: list[dict[str, Any]] = [given.values]
    if given.tool.parameters.keywords is not None:
        views.append(Values(given.tool.with_defaults(given.arguments), given.owner))
    if call is not None and call.arguments is not None:
        views.append(dict(call.arguments))
    keys = []
    cause = None
    for values in views:
        try:
            key = key_of(values)
        except Exception as error:  # noqa: BLE001 - a model's arguments may break the user's function
            cause = cause or error
            continue
        if key is not None and not (isinstance(key, str) and not key):
            keys.append(key)
    if not keys:
        why = "it gave None or an empty text" if cause is None else f"it raised {type(cause).__name__}"
        raise NoKeyError(f"{given.tool.name}: its key= cannot make a key from these arguments: {why}") from cause
    return keys


def _optional_names(given: Given, key: Any) -> list[str]:
    """Return the parameters that have their default value, if the key is the entire argument dict."""
    if key is not given.values:
        return []
    return [name for name, default in given.tool.defaults.items() if (given.values[name] == default) is True]
