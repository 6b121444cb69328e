"""A function under `fenced`, with its options, and the call that its undo gets."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Protocol

from epochfence.agents.context_parameters import declares_context, is_context
from epochfence.agents.values import Form, json_form
from epochfence.calls.call_log import read
from epochfence.calls.tools import SETTLE_MS, Effect
from epochfence.clients.compensator import CompensationRun
from epochfence.errors import UsageError

NOT_SAID: Any = object()
SHAPES = "@types"
"""In the arguments in the log: the shapes of those that their annotations cannot rebuild."""
_INNER_FUNCTIONS = ("coroutine", "func", "function", "fn", "_arun", "_run", "run_async", "run")
"""Attributes in which the frameworks' tool objects keep their function."""

OfArguments = Callable[[dict[str, Any]], Any]


@dataclass(frozen=True)
class Undo:
    """The call to undo. When the undo returns, the effect of the call must be absent.

    - `args`: the values that the tool got, with defaults, and without the `unlogged` ones.
    - `result`: the tool's answer as JSON values, or None if it never came.
    - `key`: the `this_call().idempotency_key` of the call.
    - `before`: the value of the tool's `before`.
    - `labels`: the value of the tool's `labels`.
    """

    args: dict[str, Any]
    result: Any
    key: str
    run: CompensationRun = field(repr=False)
    before: Any = None
    labels: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, run: CompensationRun, tool: "FencedTool") -> "Undo":
        """Read the call from its compensation."""
        effect = Effect(run.call_id, run.arguments or b"", run.call_idempotency_key, run.evidence, None, {}, True, run)
        return tool.undo_of(effect)


class Door(Protocol):
    """The part of a fence that the function of a tool calls."""

    def has(self, tool: "FencedTool") -> bool:
        """Whether the fence was opened with this tool, or with an earlier definition of it."""

    async def call_function(self, tool: "FencedTool", args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a coroutine function behind the fence."""

    def call_plain_function(self, tool: "FencedTool", args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a plain function behind the fence."""


OPEN_FENCES: list[Door] = []


@dataclass(eq=False)
class FencedTool:
    """A function under `fenced`, with the options of the decorator."""

    function: Callable[..., Any]
    undo: Callable[[Undo], Any] | None
    timeout_ms: int
    key: OfArguments | None
    no_effect: tuple[type[Exception], ...]
    idempotent: bool
    fences: list[Door] = field(default_factory=list, repr=False)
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

    @property
    def name(self) -> str:
        """The name in the log, after that of the agent."""
        return self.given_name or self.function.__name__

    def require_undo(self) -> None:
        """Raise UsageError if `undo` was not given."""
        if self.undo is NOT_SAID:
            raise UsageError(
                f"{self.name} is fenced and has no undo: write @fenced(undo=…), or undo=None if nothing can undo it, "
                "and a person is asked about each call that is given up"
            )

    @cached_property
    def signature(self) -> inspect.Signature:
        """The function's signature."""
        return inspect.signature(self.function)

    @cached_property
    def forms(self) -> dict[str, Form]:
        """The form of each parameter, and that of `return`."""
        return {name: Form(self.function, name) for name in (*self.signature.parameters, "return")}

    @cached_property
    def form_of_before(self) -> Form:
        """The form of the value of `before`."""
        return Form(self.before or self.function, "return")

    @cached_property
    def contexts(self) -> frozenset[str]:
        """The parameters that are declared as a framework's own."""
        return frozenset(
            name
            for name, parameter in self.signature.parameters.items()
            if is_context(parameter.default) or declares_context(self.forms[name].annotation)
        )

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The defaults of its parameters."""
        parameters = self.signature.parameters.values()
        return {each.name: each.default for each in parameters if each.default is not inspect.Parameter.empty}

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
        ours, theirs = inspect.unwrap(self.function), inspect.unwrap(other.function)
        if self.name != other.name or "<locals>" in ours.__qualname__ or ours.__qualname__ != theirs.__qualname__:
            return False
        files = {getattr(getattr(one, "__code__", None), "co_filename", id(one)) for one in (ours, theirs)}
        return len(files) == 1

    def undo_of(self, effect: Effect) -> Undo:
        """The call that `undo` and `lookup` get."""
        logged, answer, before = read(effect.arguments), read(effect.answer), read(effect.before)
        args = {name: value for name, value in self.defaults.items() if name not in self.unlogged | self.contexts}
        for name, form in logged.items():
            if name in self.signature.parameters:
                args[name] = self.forms[name].rebuilt(form, logged.get(SHAPES, {}).get(name))
            elif not name.startswith("@"):
                args[name] = form
        result = json_form(answer.get("returned"), answer.get("shape"))
        old = self.form_of_before.rebuilt(before["value"], before.get("shape")) if before else None
        return Undo(args, result, effect.idempotency_key, effect.run, old, effect.labels)


def tool_of(given: object) -> FencedTool | None:
    """The fenced tool of a function, or of a framework's tool object for it. None if the function is not fenced."""
    for one in (given, *(getattr(given, name, None) for name in _INNER_FUNCTIONS)):
        tool = getattr(one, "__fenced__", None)
        if isinstance(tool, FencedTool):
            return tool
    return None
