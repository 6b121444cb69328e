"""Restore a logged call's arguments as `undo.args`, although a deploy may have changed the tool since.

An undo must never act on different values than the tool received. On a mismatch, `PersonNeeded` escalates the call to
an operator:

1. If a logged parameter was removed, escalate at once, because the undo cannot know that it needs the value. If a new
   one has taken its place, as after a rename, escalate when the undo reads either.
2. If the current annotation would alter a value, escalate when the undo reads it.
3. Do the same for a parameter added since the call, whose default says nothing about that call.

Versions 0.2.0 and 0.3.0 logged no defaults, so a parameter that their call omitted counts as added since.
"""

from collections.abc import Iterator, Set
from enum import Enum
from typing import Any, NamedTuple, NoReturn

from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.parameters import ToolParameters
from epochfence.agents.values.serialization import ValueChangedError
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.calls.tools import PersonNeeded

_UNRECOVERABLE = object()
"""Placeholder for an altered value. None is unsafe, because Pydantic bypasses `__getitem__` and might accept it."""


class MismatchConsequence(Enum):
    """How a mismatch affects an undo or a retry of the call."""

    ESCALATES = "a person is asked"
    ESCALATES_IF_READ = "a person is asked if the undo reads this value"
    NEW_PARAMETER = "a person is asked if the undo reads it without .get()"
    RUNS_AGAIN = "a repetition of the call runs the tool again"


class ArgumentMismatch(NamedTuple):
    """An incompatibility between the current code and a logged call. `reason` never contains argument values."""

    consequence: MismatchConsequence
    reason: str


class UndoArguments(dict[str, Any]):
    """Raises PersonNeeded when an unrecoverable value is read. `decode_error` keeps it, should the undo catch it."""

    def __init__(self, values: dict[str, Any], mismatches: dict[str, ArgumentMismatch]) -> None:
        super().__init__(values)
        self.mismatches = mismatches
        self.decode_error: PersonNeeded | None = None
        self._withheld: Set[str] = frozenset()

    def withhold(self, names: Set[str]) -> None:
        """Make any read of these arguments, which are not logged, raise. `get` would return None in silence."""
        self._withheld = names
        for name in names:
            reason = f"it reads {name!r:.60}, which the log does not store"
            self.mismatches[name] = ArgumentMismatch(MismatchConsequence.ESCALATES_IF_READ, reason)

    def __contains__(self, name: object) -> bool:
        return name in self._withheld or super().__contains__(name)

    def escalate_for_secret(self, name: str) -> NoReturn:
        """For a key of the call's result that was not stored."""
        advice = "If it may be stored, list it in logged="
        self.decode_error = PersonNeeded(f"it reads {name!r:.60} of the answer, which is named like a secret. {advice}")
        raise self.decode_error

    def _escalate(self, name: str) -> NoReturn:
        self.decode_error = PersonNeeded(self.mismatches[name].reason)
        raise self.decode_error

    def __getitem__(self, name: str) -> Any:
        if name in self.mismatches:
            self._escalate(name)
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # with this method, `**args` and `dict(args)` read through `__getitem__`

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401 - this is `get`

    def pop(self, name: str, *default: Any) -> Any:
        if name in self or not default:
            self[name]  # raises if the value is unrecoverable
        return super().pop(name, *default)

    def copy(self) -> dict[str, Any]:
        return {name: self[name] for name in self}

    def items(self) -> Any:
        return self.copy().items()

    def values(self) -> Any:
        return self.copy().values()


class FlattenedArguments(dict[str, Any]):
    """Arguments with the `**kwargs` entries merged into the top level.

    Keys in `lookup_only` can be looked up but are not iterated. This keeps `args["kwargs"]` working as in 0.3.0.
    """

    lookup_only: dict[str, Any]

    def __missing__(self, name: str) -> Any:
        return self.lookup_only[name]

    def get(self, name: str, default: Any = None) -> Any:
        if name in self or name in self.lookup_only:
            return self[name]
        return default


class _FlattenedUndoArguments(FlattenedArguments, UndoArguments):
    """Undo arguments for a function that takes `**kwargs`."""


def recover_arguments(
    parameters: ToolParameters, stored: StoredArguments
) -> tuple[dict[str, Any], dict[str, ArgumentMismatch]]:
    if stored.has_newer_format:
        reason = "a newer version of epochfence has made the call"
        return {}, {"": ArgumentMismatch(MismatchConsequence.ESCALATES, reason)}
    values: dict[str, Any] = {}
    mismatches: dict[str, ArgumentMismatch] = {}
    logged_names = dict.fromkeys((*stored.defaults, *stored.explicit))
    for name in logged_names:
        try:
            values[name] = _recover_value(parameters, stored, name)
        except ValueChangedError as error:
            values[name] = _UNRECOVERABLE
            reason = f"the value of {name!r:.60} is in the log, but {error}"
            mismatches[name] = ArgumentMismatch(MismatchConsequence.ESCALATES_IF_READ, reason)
    logged_kwargs = stored.explicit.get(parameters.kwargs_name or "", ())
    removed = [name for name in logged_names if not parameters.accepts(name)]
    added = [name for name in parameters.logged if name not in values and name not in logged_kwargs]
    # Without logged defaults, a parameter that the call omitted would pass for the new name.
    is_rename = 0 < len(removed) <= len(added) and stored.includes_defaults
    for name in removed:
        reason = f"the call had {name!r:.60}, and the tool has no such parameter now"
        consequence = MismatchConsequence.ESCALATES_IF_READ if is_rename else MismatchConsequence.ESCALATES
        values[name] = _UNRECOVERABLE
        mismatches[name] = ArgumentMismatch(consequence, reason)
    for name in added:
        reason = f"the log has no value of {name!r} for this call"
        consequence = MismatchConsequence.ESCALATES_IF_READ if is_rename else MismatchConsequence.NEW_PARAMETER
        mismatches[name] = ArgumentMismatch(consequence, reason)
        if is_rename:  # so that `get` raises too
            values[name] = _UNRECOVERABLE
    return values, mismatches


def _recover_value(parameters: ToolParameters, stored: StoredArguments, name: str) -> Any:
    if name in stored.explicit:
        return _deserialize(parameters, name, stored.get_explicit(name))
    default = stored.defaults[name]
    if name in parameters.stored_defaults and parameters.stored_defaults[name] == default:
        return parameters.defaults[name]
    if default is None:
        raise ValueChangedError("only as a default without JSON, and that default has changed")
    value = _deserialize(parameters, name, default)
    if isinstance(value, list | dict | set):  # the undo may need the object itself, and not a copy of it
        raise ValueChangedError("it was a mutable default, and that default has changed")
    return value


def _deserialize(parameters: ToolParameters, name: str, stored: StoredValue) -> Any:
    return parameters.codecs.get(name, parameters.untyped_codec).deserialize_checked(stored)


def build_undo_arguments(parameters: ToolParameters, stored: StoredArguments) -> UndoArguments:
    """Build the arguments for an undo or a lookup. Raises PersonNeeded if a mismatch requires immediate escalation."""
    values, mismatches = recover_arguments(parameters, stored)
    for mismatch in mismatches.values():
        if mismatch.consequence is MismatchConsequence.ESCALATES:
            raise PersonNeeded(mismatch.reason)
    if parameters.kwargs_name is None:
        return UndoArguments(values, mismatches)
    if parameters.kwargs_name in mismatches:
        raise PersonNeeded(mismatches[parameters.kwargs_name].reason)
    kwargs = values.pop(parameters.kwargs_name, {})
    arguments = _FlattenedUndoArguments(values | kwargs, mismatches)
    arguments.lookup_only = {parameters.kwargs_name: kwargs}
    return arguments
