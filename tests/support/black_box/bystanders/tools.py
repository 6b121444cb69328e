"""Builds the fenced tools of a plan. On a release that lacks an option or a decorator, it takes the nearest ones."""

import inspect
from functools import partial

from epochfence import agents
from tests.support.black_box.bystanders.network import now_s
from tests.support.black_box.bystanders.plan import KINDS, TIMEOUT_S
from tests.support.black_box.bystanders.store import BackendError, Request

_HAS_DEFERRED = "deferred" in inspect.signature(agents.fenced).parameters
_OPTIONS_OF_KINDS = {
    "idempotent": {"in_doubt": "finish", "idempotent": True, "undo": None},
    "irreversible": {"in_doubt": "finish", "undo": None},
}


def build_tool(tool, plan, machine, network, history, trace):
    async def function(text: str, path: str | int | None, team: str | None, names: list[str]):
        run = agents.this_call()
        call = history.note_run(text, run.call_id)
        call.started_s = call.last_read_s if tool.has_before else now_s()
        uuid = run.uuid if KINDS[tool.action] in ("create", "idempotent") else None  # the fence notices a read
        write = partial(network.write, call, run.call_id, uuid)
        result = await _catch(machine.request("write", write), tool.error_form)
        trace(f"{text}: the tool returns {result!r}")
        return result

    async def undo(undo):
        call = history.note_run(undo.args["text"], undo.run.call_id)
        request = machine.request("undo", partial(network.undo, call, undo))
        if not tool.undo_returns:
            await request
            return None
        result = await _catch(request, tool.error_form if tool.error_form in ("mapping", "detail") else "text")
        trace(f"{call.request.text}: the undo returns {result!r}")
        return result

    async def before(args):
        history.calls[args["text"]].last_read_s = now_s()
        return await machine.request("read", partial(network.read, Request(tool.action, **args)))

    options = {"timeout": TIMEOUT_S}
    if tool.sets_settle:
        options["settle"] = plan.settle_s
    options |= {"undo": undo} if tool.undo else {"key": "text"}
    if KINDS[tool.action] == "overwrite":
        options["resource"] = lambda args: Request(tool.action, **args).resource
    if tool.has_before:
        options["before"] = before
    function.__name__ = function.__qualname__ = tool.action
    return _choose_decorator(tool)(**options)(function)


def _choose_decorator(tool):
    """The decorator of a kind gets only the options that differ from its defaults."""
    kind = KINDS[tool.action]
    decorator = getattr(agents, tool.decorator, agents.fenced)
    if decorator is not agents.fenced:
        options = {"deferred": True} if tool.deferred else {}
        return partial(decorator, **options, **({} if tool.has_failed else {"failed": None}))
    options = dict(_OPTIONS_OF_KINDS.get(kind, {}))
    if tool.has_failed:
        is_doubtful = tool.error_form in ("detail", "False") and hasattr(agents, "is_doubtful_result")
        options["failed"] = agents.is_doubtful_result if is_doubtful else agents.is_error_result
    elif hasattr(agents, "is_error_result"):
        options["failed"] = None
    if tool.undo and _HAS_DEFERRED:
        options["deferred"] = tool.is_deferred
    return partial(agents.fenced, **options)


async def _catch(request, form):
    try:
        return await request
    except (BackendError, TimeoutError) as error:
        if form is None:
            raise
        forms = {"text": f"Error: {error}", "mapping": {"error": str(error)}, "detail": {"detail": str(error)}}
        return forms.get(form, False)


def is_success(answer):
    """Whether a tool's answer is one that the store gives for a write."""
    return answer in (None, "done") or type(answer) is int
