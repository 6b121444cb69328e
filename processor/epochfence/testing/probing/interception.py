"""Invoke a tool through its agent framework, and take over when the framework reaches the tool's function.

The probe, which tests a user's tool, must pass arguments as production does: the framework may turn a dict into a
pydantic model, for example. A `@fenced` function delegates each invocation to the current *fence*, the object that
normally logs and guards it. Here `_Interceptor` takes the fence's place.
"""

from typing import Any

from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.arguments import CallArguments
from epochfence.errors import UsageError
from epochfence.testing.direct_calls import PassThroughFence
from epochfence.testing.probing.calls import ProbedCall, bind_arguments
from epochfence.testing.probing.invoking import Arguments, ToolInvoker


async def invoke_and_intercept(invoker: ToolInvoker, arguments: Arguments, call: ProbedCall | None) -> CallArguments:
    """Invoke the tool through its framework, and return the converted arguments that its function receives.

    The function runs as an attempt of `call`, or not at all if `call` is None.
    """
    interceptor = _Interceptor(call)
    result = None
    try:
        with interceptor.intercept_calls():
            result = await invoker.invoke(arguments)
    except* _Intercepted:
        pass
    if interceptor.arguments is None:
        raise UsageError(f"the framework did not call the function of {invoker.tool.name}: {result!s:.300}")
    return interceptor.arguments


class _Intercepted(BaseException):
    """Unwinds the framework's stack. As a BaseException it bypasses the framework's retries and error handlers."""


class _Interceptor(PassThroughFence):
    """Captures the arguments passed to the tool function, and runs an attempt of `call` if one is given."""

    def __init__(self, call: ProbedCall | None) -> None:
        self.arguments: CallArguments | None = None
        self._call = call

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.arguments = bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        await self._call.attempt(args, named)
        return _get_result_or_unwind(self._call)

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Like `call_function`, for a sync tool."""
        self.arguments = bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        if self._call.is_on_loop_thread and tool.wraps_coroutine_function:
            # A sync decorator around an `async def`: the framework will await the returned coroutine.
            return self.call_function(tool, args, named)
        self._call.attempt_blocking(args, named)
        return _get_result_or_unwind(self._call)


def _get_result_or_unwind(call: ProbedCall) -> Any:
    if call.error is not None:
        raise _Intercepted
    return call.return_value
