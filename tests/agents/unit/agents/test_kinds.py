"""The four decorators build what `fenced` builds, and each keeps its backend right if a tool returns its error."""

import asyncio
import dataclasses
import inspect
from importlib import import_module

import pydantic_ai
import pytest
from agents import function_tool
from langchain_core.tools import tool as langchain_tool

from epochfence import fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.agents import NotDone, fenced, is_doubtful_result, is_error_result, is_refusal, this_call
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.errors import UsageError
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import FRAMEWORKS, require
from tests.support.logs.shop import scene

LONG_S = 300


def callback(argument):
    return None


REQUIRED = {
    fenced_create: {"undo": callback},
    fenced_overwrite: {"resource": str, "before": callback, "undo": callback},
    fenced_idempotent: {"key": None},
    fenced_irreversible: {"key": None},
}
SETS = {
    fenced_idempotent: {"in_doubt": "finish", "idempotent": True, "undo": None},
    fenced_irreversible: {"in_doubt": "finish", "undo": None},
}
OTHER_VALUES = {
    "recheck": False,
    "shared": True,
    "share_result": True,
    "after": repr,
    "undo": repr,
    "resource": repr,
    "before": repr,
    "key": repr,
    "in_doubt": "finish",
    "allow_resend": True,
    "timeout": 7,
    "settle": 10,
    "deferred": True,
    "failed": None,
    "no_effect": is_refusal,
    "refused": repr,
    "lookup": repr,
    "max_timeout": 90,
    "max_attempts": 1,
    "labels": repr,
    "unlogged": "to",
    "logged": "token",
    "name": "other",
    "was": "former",
    "unattended": True,
}
each_kind = pytest.mark.parametrize("kind", REQUIRED)


def mail(to: str) -> str:
    """Send a mail."""
    return to


def list_options(decorator):
    tool = find_fenced_tool(decorator(mail))
    return {field.name: getattr(tool, field.name) for field in dataclasses.fields(tool)}


@each_kind
def test_it_builds_what_fenced_builds_from_the_same_options(kind):
    defaults = {"deferred": False, "failed": is_doubtful_result} | SETS.get(kind, {})
    for changed in [{}, *({name: OTHER_VALUES[name]} for name in inspect.signature(kind).parameters)]:
        options = REQUIRED[kind] | changed | ({"settle": 10} if "lookup" in changed else {})
        private = {"shared": False} if kind is fenced_create and "resource" not in changed else {}
        assert list_options(kind(**options)) == list_options(fenced(**defaults | private | options))


@each_kind
def test_a_missing_option_is_a_type_error(kind):
    for name in REQUIRED[kind]:
        with pytest.raises(TypeError, match=f"missing 1 required keyword-only argument: '{name}'"):
            kind(**{other: value for other, value in REQUIRED[kind].items() if other != name})
    with pytest.raises(TypeError):
        kind(mail)


@pytest.mark.parametrize("kind", [fenced_create, fenced_overwrite])
def test_none_does_not_stand_for_a_required_function(kind):
    for name in REQUIRED[kind]:
        with pytest.raises(UsageError, match=f"needs a function for {name}="):
            kind(**REQUIRED[kind] | {name: None})


@each_kind
@pytest.mark.parametrize("form", ["coroutine", "method", "langchain", "pydantic_ai", "openai_agents"])
@scene
async def test_each_form_of_a_tool_runs_once_for_one_step(shop, kind, form):
    runs = []
    decorate = kind(**REQUIRED[kind])

    async def send(to: str) -> str:
        """Send a mail."""
        runs.append(to)
        return "sent"

    class Mailer:
        @decorate
        async def send(self, to: str) -> str:
            return await send(to)

    if form == "langchain":
        made = decorate(langchain_tool(send))
        call = made.coroutine
    elif form == "pydantic_ai":
        made = decorate(pydantic_ai.Tool(send))
        call = made.function
    elif form == "openai_agents":
        made = decorate(function_tool(send))
        assert (made.name, made.params_json_schema) == ("send", function_tool(send).params_json_schema)
        assert find_fenced_tool(made).failed is is_doubtful_result
        return
    else:
        made = call = Mailer().send if form == "method" else decorate(send)
        assert list(inspect.signature(made).parameters) == ["to"]
    fence = await shop.open(made)
    assert [await shop.ask(fence, call, to="ann", step=1) for _ in range(2)] == ["sent", "sent"]
    assert runs == ["ann"]


class Backend:
    """Applies each request, and answers the first with `error`."""

    def __init__(self, error):
        self.errors = [error]
        self.records = {"ann": "old"}

    def build_tool(self, kind):
        options = {
            fenced_create: {"undo": self.delete},
            fenced_overwrite: {"resource": lambda args: args["to"], "before": self.read, "undo": self.restore},
        }.get(kind, {"key": "to"})

        @kind(**options)
        async def send(to: str):
            """Send a mail."""
            self.records[to if kind is fenced_overwrite else this_call().uuid] = "new"
            return self.errors.pop() if self.errors else "sent"

        return send

    async def delete(self, undo):
        self.records.pop(undo.uuid, None)

    async def read(self, args):
        return self.records[args["to"]]

    async def restore(self, undo):
        self.records[undo.args["to"]] = undo.before


OUTCOMES = {
    fenced_create: ("is being undone", ["old"], 0),
    fenced_overwrite: ("is being undone", ["old"], 0),
    fenced_idempotent: ("sent", ["old", "new"], 0),
    fenced_irreversible: ("It is not known", ["old", "new"], 1),
}


@each_kind
@pytest.mark.parametrize("error", [False, {"detail": "Bad Gateway"}, "Error: 502 Bad Gateway"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
@scene
async def test_a_returned_error_is_no_success_in_any_framework(shop, framework, kind, error):
    require(framework)
    backend = Backend(error)
    send = backend.build_tool(kind)
    script = Script(Ask("mail", {"to": "ann"}, "call_1"))
    driver = import_module(f"tests.support.frameworks.on_{framework}").Drives("chat")
    await driver.turn(await shop.open(send), {"mail": send}, script)
    await asyncio.sleep(LONG_S)
    words, records, escalated_count = OUTCOMES[kind]
    assert words in script.answers[0]
    assert (list(backend.records.values()), len(shop.for_a_person())) == (records, escalated_count)


@pytest.mark.parametrize(("failed", "result"), [(is_error_result, False), (None, "Error 404 is the best band")])
@scene
async def test_another_predicate_lets_such_a_result_pass(shop, failed, result):
    @fenced_irreversible(key=None, failed=failed)
    async def post():
        return result

    assert await shop.ask(await shop.open(post), post) == result


@pytest.mark.parametrize(("detail", "escalated_count"), [("Not Found", 0), ("The record is locked", 1)])
@scene
async def test_an_undo_that_returns_a_lone_detail_has_failed_unless_nothing_is_there(shop, detail, escalated_count):
    answers = [{"detail": detail}] * 1_000

    @fenced_create(undo=lambda undo: answers.pop() if answers else None)
    async def post():
        raise TimeoutError

    await shop.ask(await shop.open(post), post)
    await asyncio.sleep(LONG_S)
    assert len(shop.for_a_person()) == escalated_count
    answers.clear()


@scene
async def test_a_lone_detail_of_an_outage_is_no_old_state(shop):
    runs = []

    @fenced_overwrite(resource=lambda args: "page", before=lambda args: {"detail": "Bad Gateway"}, undo=callback)
    async def edit():
        runs.append(None)

    assert isinstance(await shop.ask(await shop.open(edit), edit), NotDone)
    assert runs == []
