"""The decorator `fenced`."""

import inspect
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar, overload

from epochfence.agents import framework_tools
from epochfence.agents.history.recorded_answer import RECORDED, Recorded
from epochfence.agents.identity.key_option import KeyOption, check_against_parameters, key_function
from epochfence.agents.scope.call_sites import CallIdentity, ErrorAnswer, current, this_call
from epochfence.agents.tool_options import (
    NOT_SAID,
    OPEN_FENCES,
    STAND_INS,
    FencedTool,
    FenceInterface,
    OfArguments,
    Undo,
    tool_of,
)
from epochfence.agents.undo_signature import check_callback
from epochfence.calls.tools import SETTLE_MS, InDoubt, require_in_doubt
from epochfence.clients.returned_work import run_to_end
from epochfence.clients.tool_errors.authorship import note_declaring_package
from epochfence.clients.tool_errors.classification import is_refusal
from epochfence.clients.tool_errors.declaration import NoEffectOption, error_tests
from epochfence.compat.agents.whole_runs import PENDING_EXECUTION, AnsweredWithError, StartedTwiceError
from epochfence.errors import UsageError, must_be, must_be_function
from epochfence.logger import Log
from epochfence.system.annotations import signature_of, wraps

__all__ = ["AnsweredWithError", "CallIdentity", "ErrorAnswer", "FencedTool", "StartedTwiceError", "Undo", "fenced"]
__all__ += ["is_refusal", "this_call", "tool_of"]

log = Log()

Function = TypeVar("Function")
"""A function, or a framework's tool object."""


class _Default(int):
    """A default that `help` shows as its number. Its identity tells it from the same number that an author states."""


_DEFAULT_SETTLE = _Default(SETTLE_MS // 1000)


@overload
def fenced(function: Function, /) -> Function: ...


@overload
def fenced(
    *,
    undo: Callable[[Undo], object] | None = ...,
    timeout: float = 30,
    key: KeyOption | None = None,
    no_effect: NoEffectOption = (),
    idempotent: bool = False,
    settle: float = 10,
    resource: OfArguments | None = None,
    before: OfArguments | None = None,
    lookup: Callable[[Undo], object] | None = None,
    max_timeout: float | None = None,
    refused: Callable[[Any], object] | None = None,
    labels: OfArguments | None = None,
    unlogged: str | Iterable[str] = (),
    name: str | None = None,
    was: str | Iterable[str] = (),
    in_doubt: InDoubt = "undo",
    max_attempts: int | None = None,
) -> Callable[[Function], Function]: ...


def fenced(
    function: Any = None,
    /,
    *,
    undo: Callable[[Undo], object] | None = NOT_SAID,
    timeout: float = 30,
    key: KeyOption | None = None,
    no_effect: NoEffectOption = (),
    idempotent: bool = False,
    settle: float = _DEFAULT_SETTLE,
    resource: OfArguments | None = None,
    before: OfArguments | None = None,
    lookup: Callable[[Undo], object] | None = None,
    max_timeout: float | None = None,
    refused: Callable[[Any], object] | None = None,
    labels: OfArguments | None = None,
    unlogged: str | Iterable[str] = (),
    name: str | None = None,
    was: str | Iterable[str] = (),
    in_doubt: InDoubt = "undo",
    max_attempts: int | None = None,
) -> Any:
    """Put a tool behind the fence. For a framework, the function keeps its name, parameters and docstring.

    - `undo`: removes the effect of a call. It may be called more than once. None: the call is escalated instead.
    - `timeout`, `max_timeout`: seconds until the call is given up, without heartbeats and with them.
    - `settle`: seconds after the deadline in which a request can still land. The undo runs again after them.
    - `key`: a parameter's name, a tuple of names, or a function of the dict of all arguments. Calls with one key are
      one call, while the log remembers it.
    - `no_effect`: exception classes and predicates, such as `is_refusal`, that say that the tool did nothing.
    - `refused`: a test of the answer that says the same.
    - `idempotent`: the function may start again for the same call, because it sends `this_call().uuid` as its key.
    - `resource`: gives the names of what the call changes. Calls on one resource run one after another.
    - `before`: reads the old state when the call has its resources. Its value is `undo.before`.
    - `lookup`: gets what an undo gets, and returns the answer that was lost, or None.
    - `labels`: gives the labels of a call. `unlogged`: parameters that never reach the log. `name`: its name there.
    - `was`: an earlier name of the tool, or several. The tool takes over their calls, keys and undos.
    - `in_doubt`: with "finish", a call that is late or has raised is finished, and not undone: by its late answer, by
      `lookup`, or by another try if it is `idempotent`. The caller waits for up to `max_timeout`.
    - `max_attempts`: the most starts of the tool for one call, the first included. By default only time limits them.

    Example:

        from epochfence.agents import Fence, fenced, this_call

        charges = {}

        @fenced(undo=lambda undo: charges.pop(undo.uuid, None), timeout=5, key="order")
        def charge(order: int, cents: int) -> None:
            charges[this_call().uuid] = cents

        with Fence.start([charge]):
            charge(4711, 1200)
            charge(4711, 1200)  # the same key, so the tool does not run again
        assert list(charges.values()) == [1200]
    """
    key_of = key_function(key)
    functions = {"key": key_of, "resource": resource, "before": before, "refused": refused, "labels": labels}
    _refuse_unfit(undo, lookup, functions, name)
    timeout_ms = _ms("timeout", timeout)
    settle_ms = _ms("settle", settle)
    max_timeout_ms = None if max_timeout is None else _ms("max_timeout", max_timeout)
    note_declaring_package()
    declared = error_tests(no_effect)
    hidden = frozenset([unlogged] if isinstance(unlogged, str) else unlogged)
    earlier_names = _earlier_names(was)
    require_in_doubt(in_doubt)
    if max_attempts is not None and (type(max_attempts) is not int or max_attempts < 1):
        raise UsageError(f"max_attempts is {max_attempts!r:.40}: it must be a whole number from 1, or None")
    if in_doubt == "finish":
        _refuse_unfit_for_finishing(undo, timeout, max_timeout)
        _refuse_options_that_double_effects(idempotent, declared)

    def fence(given: Any) -> Any:
        tool = FencedTool(
            given,
            undo=undo,
            timeout_ms=timeout_ms,
            key=key_of,
            no_effect=declared,
            idempotent=idempotent,
            settle_ms=settle_ms,
            has_settle=settle is not _DEFAULT_SETTLE,
            max_timeout_ms=max_timeout_ms,
            max_attempts=max_attempts,
            resource=resource,
            before=before,
            lookup=lookup,
            refused=refused,
            labels=labels,
            unlogged=hidden,
            given_name=name,
            was=earlier_names,
            in_doubt=in_doubt,
        )
        fenced_tool = _behind_the_fence(tool)
        if in_doubt == "finish" and lookup is not None and not idempotent and not tool.has_settle:
            _warn_of_default_settle(name or getattr(given, "name", None) or getattr(given, "__name__", ""))
        return fenced_tool

    if function is None:
        return fence
    return fence(function)


def _warn_of_default_settle(tool: object) -> None:
    log.warning(
        "this tool is sent again if its lookup finds nothing, so a search that lags longer than the default settle "
        "doubles its effect",
        tool=tool,
        what_to_do="state settle=, in seconds: the longest time until lookup shows a request",
    )


def _refuse_options_that_double_effects(idempotent: object, no_effect: tuple[object, ...]) -> None:
    """A finishing tool runs again on the word of these options, so each must say exactly what is meant."""
    if not isinstance(idempotent, bool):
        raise UsageError(f"idempotent is {idempotent!r:.40}: write idempotent=True or idempotent=False")
    for error in no_effect:
        if isinstance(error, type) and any(issubclass(lost, error) for lost in (TimeoutError, ConnectionResetError)):
            raise UsageError(
                f"no_effect={error.__name__} includes a timeout or a broken connection, after which the effect may be "
                "there: name only the backend's refusals, or write no_effect=is_refusal"
            )


def _refuse_unfit_for_finishing(undo: object, timeout: float, max_timeout: float | None) -> None:
    if undo is NOT_SAID:
        raise UsageError(
            'in_doubt="finish" also needs undo=: it is for a rollback, and for a doubt that nothing can end. Write '
            "undo=None if nothing can undo the tool"
        )
    if max_timeout is not None and max_timeout < timeout:
        raise UsageError(
            f"max_timeout is the caller's whole wait, and {max_timeout} is less than timeout={timeout}: raise it, or "
            "leave it out for twice timeout + settle"
        )


def _earlier_names(was: Any) -> tuple[str, ...]:
    names: tuple[Any, ...] = tuple(was) if isinstance(was, Iterable) and not isinstance(was, str) else (was,)
    if not all(isinstance(name, str) and name for name in names):
        raise UsageError(f"was is {was!r:.60}: it must be the earlier name of the tool, or a list of such names")
    return names


def _ms(option: str, seconds: float) -> int:
    must_be(int, float, **{option: seconds})
    if not math.isfinite(seconds) or seconds < 0:
        raise UsageError(f"{option} is {seconds}: it must be a number of seconds from 0")
    return int(seconds * 1000)


def _refuse_unfit(undo: Any, lookup: Any, of_arguments: dict[str, Any], name: str | None) -> None:
    """Check the functions now. At the first undo it would be too late."""
    if name is not None:
        must_be(str, name=name)
    if of_arguments["before"] is not None and of_arguments["resource"] is None:
        raise UsageError("before= needs resource=: another call could change the state before this one starts")
    for option, function in ({"undo": None if undo is NOT_SAID else undo, "lookup": lookup} | of_arguments).items():
        if function is None:
            continue
        must_be_function(function, option)
        called = function.func if isinstance(function, partial) else function
        called = inspect.unwrap(called if inspect.isroutine(called) else type(called).__call__)
        if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
            raise UsageError(f"{option} is a generator function, so a call of it would run nothing: remove its yield")
        if option in ("key", "refused", "labels") and inspect.iscoroutinefunction(called):
            raise UsageError(f"{option} must be a plain function, not `async def`")
        try:
            signature_of(function).bind(None)
        except ValueError:  # some functions in C have no signature
            continue
        except TypeError as error:
            given = {
                "undo": "an epochfence.agents.Undo",
                "lookup": "an epochfence.agents.Undo",
                "refused": "the answer",
            }
            what = given.get(option, "a dict of the tool's arguments")
            fix = ""
            if option in ("undo", "lookup"):
                fix = f". Write {option}=lambda undo: function(…), with values from undo.args and undo.uuid"
            raise UsageError(f"{option} is called with one argument, {what}: {error}{fix}") from None


def _behind_the_fence(tool: FencedTool) -> Any:
    if framework_tools.is_tool_object(tool.function):
        return framework_tools.fenced_copy(tool.function, framework_tools.FenceOptions(tool, _behind_the_fence))
    function = tool.function
    if framework_tools.has_many_tools(function):
        raise UsageError(f"a {type(function).__name__} has many tools: load them, and fence each that has an effect")
    if not inspect.isroutine(function):
        raise UsageError(f"{function!r:.60} is not a function: write @fenced below the framework's own decorator")
    unknown = [name for name in tool.unlogged if not tool.parameters.takes(name)]
    if unknown:
        raise UsageError(f"unlogged names {min(unknown)!r}, and {function.__name__} has no such parameter")
    check_against_parameters(tool)
    check_callback(tool, "undo", tool.undo)
    check_callback(tool, "lookup", tool.lookup)
    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def call(*args: Any, **named: Any) -> Any:
            run = PENDING_EXECUTION.get()
            if run is None or run.tool is not tool:
                return await _fence_of(tool).call_function(tool, args, named)
            with run.started():
                return run.keep(await run_to_end(function(*args, **named)))
    else:

        @wraps(function)
        def call(*args: Any, **named: Any) -> Any:
            run = PENDING_EXECUTION.get()
            if run is None or run.tool is not tool:
                return _fence_of(tool).call_plain_function(tool, args, named)
            with run.started():
                return run.keep(function(*args, **named))

    call.__fenced__ = tool  # type: ignore[attr-defined]
    return call


def _fence_of(tool: FencedTool) -> FenceInterface | Recorded:
    if (recorded := RECORDED.get()) is not None and recorded.has(tool):
        return recorded
    site = current()
    of_place = () if site is None else (site.fence,)
    for fence in (*of_place, *reversed(STAND_INS), *reversed(tool.fences), *reversed(OPEN_FENCES)):
        if fence.has(tool):
            return fence
    raise UsageError(
        f"{tool.name} is fenced, and no Fence is open with it: Fence.open([{tool.function.__name__}], …). If a fence "
        "has a function of the same name, this one was defined again within another function. In a unit test, "
        "`with epochfence.testing.unfenced():` calls the tool directly"
    )
