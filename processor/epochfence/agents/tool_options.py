"""Holds what `@fenced` declares about a function: its options, and the `Undo` that its undo and its lookup get."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NoReturn, Protocol

from epochfence.agents.values.answers import may_mean_absent
from epochfence.agents.values.parameters import ToolParameters
from epochfence.agents.values.serialization import Form, StoredValue, ValueChangedError, json_form, secrets_in
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.agents.values.undo_arguments import MisfitConsequence, undo_arguments
from epochfence.calls.call_log import read
from epochfence.calls.tools import SETTLE_MS, Effect, InDoubt, PersonNeeded
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.tool_errors.declaration import ErrorTest, NoEffectDeclaration
from epochfence.errors import UsageError
from epochfence.logger import Log
from epochfence.wire.call_uuid import HasUuid

log = Log()


class _NotSaid:
    def __repr__(self) -> str:
        return "<required>"


NOT_SAID: Any = _NotSaid()
_INNER_FUNCTIONS = ("coroutine", "func", "function", "fn", "_arun", "_run", "run_async", "run", "__wrapped__")
"""Attributes in which the frameworks' tool objects keep their function."""

OfArguments = Callable[[dict[str, Any]], Any]


@dataclass(frozen=True)
class Undo(HasUuid):
    """The call to undo. When the undo returns, the effect of the call must be absent.

    - `args`: the values that the tool got, with defaults, and without the `unlogged` ones. If the tool has changed so
      that a value is not known any more, reading it ends the undo, and the call is escalated.
    - `result`: the tool's answer as JSON values, or None if it never came or could not be stored.
    - `uuid`, `key`: the `this_call().uuid` and `this_call().idempotency_key` of the call.
    - `before`: the value of the tool's `before`.
    - `labels`: the value of the tool's `labels`.
    """

    args: dict[str, Any]
    result: Any
    key: str
    run: CompensationRun = field(repr=False)
    before: Any = None
    labels: Mapping[str, str] = field(default_factory=dict)

    def _key_of_call(self) -> str:
        return self.key

    @classmethod
    def of(cls, run: CompensationRun, tool: "FencedTool") -> "Undo":
        """Read the call from its compensation."""
        effect = Effect(run.call_id, run.arguments or b"", run.call_idempotency_key, run.evidence, None, {}, True, run)
        return tool.undo_of(effect)


class FenceInterface(Protocol):
    """The part of a fence that the function of a tool calls."""

    def has(self, tool: "FencedTool") -> bool:
        """Whether the fence was opened with this tool, or with an earlier definition of it."""

    def in_log(self, tool: str) -> str:
        """The name of a tool in the log."""

    def lacks_tool(self, name_in_log: str) -> bool:
        """Whether a name in the log is of the fence's agent, and of none of its tools."""

    async def call_function(self, tool: "FencedTool", args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a coroutine function behind the fence."""

    def call_plain_function(self, tool: "FencedTool", args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a plain function behind the fence."""


OPEN_FENCES: list[FenceInterface] = []

STAND_INS: list[FenceInterface] = []
"""What a test has put in front of the open fences: see `epochfence.testing.unfenced`."""


@dataclass(eq=False)
class FencedTool:
    """A function under `fenced`, with the options of the decorator."""

    function: Callable[..., Any]
    undo: Callable[[Undo], Any] | None
    timeout_ms: int
    key: OfArguments | None
    no_effect: tuple[ErrorTest, ...]
    idempotent: bool
    fences: list[FenceInterface] = field(default_factory=list, repr=False)
    """The open fences that have this tool, the newest last."""
    settle_ms: int = SETTLE_MS
    max_timeout_ms: int | None = None
    resource: OfArguments | None = None
    before: OfArguments | None = None
    lookup: Callable[[Undo], Any] | None = None
    refused: Callable[[Any], object] | None = None
    labels: OfArguments | None = None
    unlogged: frozenset[str] = frozenset()
    given_name: str | None = None
    warned: set[str] = field(default_factory=set, repr=False)
    """The warnings that are logged once for a tool."""
    was: tuple[str, ...] = ()
    """The earlier names of the tool, whose calls it takes over."""
    in_doubt: InDoubt = "undo"
    max_attempts: int | None = None
    has_settle: bool = False
    """Whether the author has set `settle`."""
    returns_awaitable: bool = False
    """Whether a wrapper around `async def` has been seen to pass its coroutine on."""

    @property
    def name(self) -> str:
        """The tool's name in the log, without the name of the agent that stands before it."""
        return self.given_name or self.function.__name__

    def require_undo(self) -> None:
        """Raise UsageError if `undo` was not given."""
        if self.undo is NOT_SAID:
            raise UsageError(
                f"{self.name} is fenced and has no undo: write @fenced(undo=…), or undo=None if nothing can undo it, "
                "and a person is asked about each call that is given up"
            )

    def warn_once(self, message: str, **more: str) -> None:
        """Log a warning about the tool, unless it was logged before."""
        if message not in self.warned:
            self.warned.add(message)
            log.warning(message, tool=self.name, **more)

    @cached_property
    def wraps_coroutine_function(self) -> bool:
        """Whether the function is an ordinary decorator's wrapper around `async def`."""
        is_plain = not inspect.iscoroutinefunction(self.function)
        return is_plain and inspect.iscoroutinefunction(inspect.unwrap(self.function))

    @cached_property
    def declared_errors(self) -> NoEffectDeclaration:
        """Judges an error by `no_effect`."""
        return NoEffectDeclaration(self.name, self.no_effect)

    @cached_property
    def has_unlogged(self) -> bool:
        """Whether each call may have a value that must stay out of the log, also if its caller gives none."""
        return bool(self.unlogged or list(secrets_in(self.defaults)))

    @cached_property
    def parameters(self) -> ToolParameters:
        """The parameters as the log needs them."""
        return ToolParameters(self.function, self.unlogged)

    @property
    def signature(self) -> inspect.Signature:
        """The function's signature."""
        return self.parameters.signature

    @property
    def forms(self) -> dict[str, Form]:
        """The form of each parameter, and of the answer under the name `return`."""
        return self.parameters.forms

    @cached_property
    def form_of_before(self) -> Form:
        """The form of the value of `before`."""
        return Form(self.before or self.function, "return" if self.before else "")

    @property
    def contexts(self) -> frozenset[str]:
        """The parameters that are declared as a framework's own."""
        return self.parameters.contexts

    @property
    def defaults(self) -> dict[str, Any]:
        """The defaults of its parameters."""
        return self.parameters.defaults

    def by_name(self, logged: Mapping[str, Any]) -> dict[str, Any]:
        """The JSON forms that the caller of a stored call gave, with each keyword under its own name."""
        return self.parameters.flat({name: form for name, form in logged.items() if not name.startswith("@")})

    def arguments(self, args: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any]:
        """The arguments by name. Raises TypeError if they do not fit the function."""
        given = dict(self.signature.bind(*args, **named).arguments)
        given.pop("self", None)
        return given

    def with_defaults(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """The arguments of a call, with the defaults of the missing ones."""
        return self.defaults | arguments

    def is_defined_again_by(self, other: "FencedTool") -> bool:
        """Whether a script has run again and made `other`. Two closures of one function are two tools."""
        ours = inspect.unwrap(self.function)
        theirs = inspect.unwrap(other.function)
        if self.name != other.name or "<locals>" in ours.__qualname__ or ours.__qualname__ != theirs.__qualname__:
            return False
        if getattr(ours, "__globals__", ours) is getattr(theirs, "__globals__", theirs):
            return True  # each cell of a notebook has a file name of its own
        files = {getattr(getattr(one, "__code__", None), "co_filename", id(one)) for one in (ours, theirs)}
        return len(files) == 1

    def undo_of(self, effect: Effect) -> Undo:
        """The call that `undo` and `lookup` get. Raises PersonNeeded if today's code does not fit it."""
        args = undo_arguments(self.parameters, StoredArguments.of(effect.arguments))
        assumed = [name for name, misfit in args.misfits.items() if misfit.reach is MisfitConsequence.ASSUMED]
        if assumed:
            self.warn_once(
                "an older version of epochfence made this call, and stored no defaults. Its undo gets today's defaults",
                parameters=", ".join(assumed),
                what_to_do="if a default has changed since, check the undos of the older calls",
            )
        answer = read(effect.answer)
        result = json_form(answer.get("returned"), answer.get("shape"))
        return Undo(args, result, effect.idempotency_key, effect.run, self.old_state(effect.before), effect.labels)

    def require_answer(self, found: object) -> None:
        """Raise UsageError for a value of `lookup` that may mean "not found". It would finish the call."""
        if may_mean_absent(found):
            self.reject_finding(f"an empty or unread {type(found).__name__}")

    def reject_finding(self, what: str) -> NoReturn:
        """Report the author's mistake in the program's log, and raise UsageError. The effect stays unknown."""
        advice = "return the tool's answer, or None if the backend has no effect of the call"
        self.warn_once(f"a lookup has returned {what}, so the effect is unknown", what_to_do=advice)
        raise UsageError(f"the lookup of {self.name} has returned {what}: {advice}")

    def old_state(self, body: bytes | None) -> Any:
        """The stored value of `before`. Raises PersonNeeded if today's code would change it."""
        stored = read(body)
        if not stored:
            return None
        try:
            return self.form_of_before.recovered(StoredValue(stored["value"], stored.get("shape"), stored.get("kind")))
        except ValueChangedError as error:
            raise PersonNeeded(f"the value of before= is in the log, but {error}") from None


def tool_of(given: object) -> FencedTool | None:
    """The fenced tool of a function, or of a framework's tool object for it. None if the function is not fenced."""
    for one in (given, *(getattr(given, name, None) for name in _INNER_FUNCTIONS)):
        tool = getattr(one, "__fenced__", None)
        if isinstance(tool, FencedTool):
            return tool
    return None
