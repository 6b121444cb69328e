"""`undo.args`: the values that a tool got, as today's code of that tool can have them.

An undo gets the value that the tool got, or it gets none and the call is escalated:

1. A stored name that is no parameter any more stops the whole undo, because the undo cannot know that it needs it.
2. A value that today's annotation would change stops the undo when it reads that value.
3. So does a parameter that the call did not have. Its default is today's, and says nothing about the call.

Versions 0.2.0 and 0.3.0 stored no defaults. Only their calls get today's.
"""

from collections.abc import Iterator
from enum import Enum
from typing import Any, NamedTuple, NoReturn

from epochfence.agents.values.parameters import ToolParameters
from epochfence.agents.values.serialization import StoredValue, ValueChangedError
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.calls.tools import PersonNeeded

_NOT_KNOWN = object()
"""Stands for a changed value. Pydantic reads a dict without `__getitem__`, and might accept None."""


class MisfitConsequence(Enum):
    """The consequence of a misfit for the undo or the repetition of a call."""

    STOPS = "a person is asked"
    STOPS_IF_READ = "a person is asked if the undo reads this value"
    NEW_PARAMETER = "a person is asked if the undo reads it without .get()"
    ASSUMED = "the undo gets today's default"
    RUNS_AGAIN = "a repetition of the call runs the tool again"


class Misfit(NamedTuple):
    """A way in which today's code does not fit a stored call. `why` names no value."""

    reach: MisfitConsequence
    why: str


class UndoArguments(dict[str, Any]):
    """The values by name. Reading one that the fence cannot give raises PersonNeeded.

    `refusal` keeps that error, because the undo may catch it.
    """

    def __init__(self, values: dict[str, Any], misfits: dict[str, Misfit]) -> None:
        super().__init__(values)
        self.misfits = misfits
        self.refusal: PersonNeeded | None = None

    def _refuse(self, name: str) -> NoReturn:
        self.refusal = PersonNeeded(self.misfits[name].why)
        raise self.refusal

    def __getitem__(self, name: str) -> Any:
        if name in self.misfits and self.misfits[name].reach is not MisfitConsequence.ASSUMED:
            self._refuse(name)
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # with this method, `**args` and `dict(args)` read through `__getitem__`

    def get(self, name: str, default: Any = None) -> Any:
        """The value, or `default` if the call had no such parameter."""
        return self[name] if name in self else default  # noqa: SIM401 - this is `get`

    def pop(self, name: str, *default: Any) -> Any:
        """Remove a value, and return it."""
        if name in self or not default:
            self[name]
        return super().pop(name, *default)

    def copy(self) -> dict[str, Any]:
        """A plain dict of all values."""
        return {name: self[name] for name in self}

    def items(self) -> Any:
        """All names with their values."""
        return self.copy().items()

    def values(self) -> Any:
        """All values."""
        return self.copy().values()


class KeywordValues(dict[str, Any]):
    """The values of a function with `**keywords`. Each keyword stands under its own name.

    The name of the parameter itself still gives their dict, as in version 0.3.0.
    """

    nested: dict[str, Any]

    def __missing__(self, name: str) -> Any:
        return self.nested[name]

    def get(self, name: str, default: Any = None) -> Any:
        """The value with this name, or `default`."""
        if name in self or name in self.nested:
            return self[name]
        return default


class _KeywordUndoArguments(KeywordValues, UndoArguments):
    """The values for the undo of a function with `**keywords`."""


def recover(parameters: ToolParameters, stored: StoredArguments) -> tuple[dict[str, Any], dict[str, Misfit]]:
    """The values of a stored call for today's code, and the misfit of each name that has one."""
    if stored.is_of_a_newer_version:
        return {}, {"": Misfit(MisfitConsequence.STOPS, "a newer version of epochfence has made the call")}
    values: dict[str, Any] = {}
    misfits: dict[str, Misfit] = {}
    for name in (*stored.defaults, *stored.given):
        try:
            values[name] = _value(parameters, stored, name)
        except ValueChangedError as error:
            values[name] = _NOT_KNOWN
            misfits[name] = Misfit(
                MisfitConsequence.STOPS_IF_READ, f"the value of {name!r:.60} is in the log, but {error}"
            )
        if not parameters.takes(name):
            misfits[name] = Misfit(
                MisfitConsequence.STOPS, f"the call had {name!r:.60}, and the tool has no such parameter now"
            )
    for name in parameters.logged:
        if name in values or name in stored.given.get(parameters.keywords or "", ()):
            continue
        if name in parameters.defaults and not stored.has_its_defaults:
            values[name] = parameters.defaults[name]
            misfits[name] = Misfit(MisfitConsequence.ASSUMED, f"an older version of epochfence did not store {name!r}")
        else:
            misfits[name] = Misfit(MisfitConsequence.NEW_PARAMETER, f"the log has no value of {name!r} for this call")
    return values, misfits


def _value(parameters: ToolParameters, stored: StoredArguments, name: str) -> Any:
    if name in stored.given:
        return _recovered(parameters, name, stored.given_value(name))
    default = stored.defaults[name]
    if name in parameters.stored_defaults and parameters.stored_defaults[name] == default:
        return parameters.defaults[name]
    if default is None:
        raise ValueChangedError("only as a default without JSON, and that default has changed")
    value = _recovered(parameters, name, default)
    if isinstance(value, list | dict | set):  # the undo may need the object itself, and not a copy of it
        raise ValueChangedError("it was a mutable default, and that default has changed")
    return value


def _recovered(parameters: ToolParameters, name: str, stored: StoredValue) -> Any:
    if name in parameters.forms:
        return parameters.forms[name].recovered(stored)
    return parameters.untyped.recovered(stored)


def undo_arguments(parameters: ToolParameters, stored: StoredArguments) -> UndoArguments:
    """The values for an undo or a lookup. Raises PersonNeeded if a misfit stops the whole undo."""
    values, misfits = recover(parameters, stored)
    for misfit in misfits.values():
        if misfit.reach is MisfitConsequence.STOPS:
            raise PersonNeeded(misfit.why)
    if parameters.keywords is None:
        return UndoArguments(values, misfits)
    if parameters.keywords in misfits:
        raise PersonNeeded(misfits[parameters.keywords].why)
    keywords = values.pop(parameters.keywords, {})
    arguments = _KeywordUndoArguments(values | keywords, misfits)
    arguments.nested = {parameters.keywords: keywords}
    return arguments
