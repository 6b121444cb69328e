"""A backend answers "already exists". An undo by name must not delete the record that was there."""

import asyncio
import sqlite3
import subprocess

import httpx
import pytest

from epochfence.agents import NotDone, fenced, is_error_result, this_call
from tests.support.logs.refusing_backend import LONG_S, both_modes
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

OLDER = {"plan.md": "a year of work"}
RETURNED = "Error: 409 Client Error: plan.md already exists"


def build_http_error():
    """Only the body names the cause."""
    request = httpx.Request("PUT", "http://127.0.0.1/files")
    response = httpx.Response(422, request=request, json={"message": "name already exists"})
    return httpx.HTTPStatusError("Client error '422 Unprocessable Entity'", request=request, response=response)


def build_wrapped_error():
    error = RuntimeError("the upload failed")
    error.__cause__ = FileExistsError(17, "File exists")
    return error


class BucketAlreadyExistsError(Exception):
    pass


CONFLICTS = {
    "text": lambda: RETURNED,
    "mapping": lambda: {"ok": False, "error": "name_already_taken"},
    "response": lambda: build_http_error().response,
    "errno as text": lambda: "Error: [Errno 17] File exists: 'plan.md'",
    "body of an error": build_http_error,
    "constraint": lambda: sqlite3.IntegrityError("UNIQUE constraint failed: files.path"),
    "output of a command": lambda: subprocess.CalledProcessError(1, ["create"], stderr=b"that name already exists"),
    "class name": BucketAlreadyExistsError,
    "cause": build_wrapped_error,
    "group": lambda: ExceptionGroup("one task failed", [FileExistsError()]),
}


class Files:
    def __init__(self, build_error=CONFLICTS["text"]):
        self.contents = dict(OLDER)
        self.undo_count = 0
        self._build_error = build_error

    async def delete(self, undo):
        self.undo_count += 1
        self.contents.pop(undo.args["path"], None)

    async def restore(self, undo):
        self.undo_count += 1
        self.contents[undo.args["path"]] = undo.before

    def tool(self, prepare=lambda: None, **options):
        options.setdefault("logged", () if "unlogged" in options else "password")

        @fenced_with_defaults(**{"undo": self.delete, "failed": is_error_result, "timeout": 3} | options)
        async def create(path: str, password: str = ""):
            prepare()
            if path not in self.contents:
                self.contents[path] = "new"
                return "created"
            error = self._build_error()
            if isinstance(error, Exception):
                raise error
            return error

        return create


@both_modes
@pytest.mark.parametrize("conflict", CONFLICTS)
@pytest.mark.parametrize("options", [{}, {"key": "path"}, {"unlogged": "password"}, {"resource": lambda args: "files"}])
@scene
async def test_the_call_is_escalated_and_the_older_record_stays(shop, in_doubt, conflict, options):
    files = Files(CONFLICTS[conflict])
    create = files.tool(in_doubt=in_doubt, **options)
    heard = await shop.ask(await shop.open(create), create, "plan.md", "hunter2")
    await asyncio.sleep(LONG_S)
    assert isinstance(heard, NotDone)
    assert "is being undone" not in str(heard)
    assert (files.contents, len(shop.for_a_person())) == (OLDER, 1)


@both_modes
@scene
async def test_another_process_knows_it_too(shop, in_doubt):
    files = Files()
    first = files.tool(in_doubt=in_doubt, undo=lambda undo: 1 / 0)
    fence, crash = await shop.mortal(first)
    await shop.ask(fence, first, "plan.md", step=1)
    crash()

    second = files.tool(in_doubt=in_doubt)
    repeated = await shop.ask(await shop.open(second), second, "plan.md", step=1)
    await asyncio.sleep(LONG_S)
    assert "is being undone" not in str(repeated)
    assert (files.contents, len(shop.for_a_person())) == (OLDER, 1)


@pytest.mark.parametrize(
    "options", [{"failed": None}, {"lookup": lambda call: "found"}], ids=["not declared", "found by name"]
)
@pytest.mark.parametrize(
    "error",
    [RETURNED, (False, RETURNED), {"body": "x" * 5_000, "error": "it already exists", "trace": "x" * 5_000}],
    ids=["text", "pair", "long"],
)
@scene
async def test_a_rollback_spares_the_older_record_that_a_success_stands_for(shop, options, error):
    files = Files(lambda: error)
    create = files.tool(**options)
    fence = await shop.open(create)
    assert not isinstance(await shop.ask(fence, create, "plan.md"), NotDone)
    await shop.ask(fence, create, "new.md")
    report = await fence.rollback("trip")
    assert (files.contents, len(report.undone), len(report.not_undone)) == (OLDER, 1, 1)


@pytest.mark.parametrize(
    "read", [lambda call: call.uuid, lambda call: call.idempotency_key, lambda call: call.uuid_for("upload")]
)
@scene
async def test_a_tool_that_has_read_its_uuid_is_undone(shop, read):
    files = Files()
    create = files.tool(lambda: read(this_call()))
    await shop.ask(await shop.open(create), create, "plan.md")
    await asyncio.sleep(LONG_S)
    assert files.undo_count > 0
    assert shop.for_a_person() == []


@pytest.mark.parametrize("use", [lambda call: call.heartbeat(), repr], ids=["heartbeat", "repr"])
@scene
async def test_another_use_of_the_call_does_not_count_as_reading_the_uuid(shop, use):
    files = Files()
    create = files.tool(lambda: use(this_call()), max_timeout=9)
    await shop.ask(await shop.open(create), create, "plan.md")
    await asyncio.sleep(LONG_S)
    assert files.contents == OLDER


@scene
async def test_a_lookup_does_not_count_as_reading_the_uuid(shop):
    files = Files()
    errors = ["Error: 502 Bad Gateway"]
    files._build_error = lambda: errors.pop() if errors else RETURNED
    create = files.tool(in_doubt="finish", idempotent=True, lookup=lambda call: 1 / 0)
    fence = await shop.open(create)
    await shop.ask(fence, create, "plan.md")
    await fence.rollback("trip")
    assert files.contents == OLDER


@scene
async def test_a_tool_with_before_is_undone(shop):
    files = Files()
    create = files.tool(
        undo=files.restore, resource=lambda args: "files", before=lambda args: files.contents["plan.md"]
    )
    await shop.ask(await shop.open(create), create, "plan.md")
    await asyncio.sleep(LONG_S)
    assert files.undo_count > 0
    assert (files.contents, shop.for_a_person()) == (OLDER, [])


@scene
async def test_a_declared_refusal_needs_neither_an_undo_nor_an_operator(shop):
    files = Files()
    create = files.tool(refused=lambda result: "already exists" in result)
    assert await shop.ask(await shop.open(create), create, "plan.md") == RETURNED
    await asyncio.sleep(LONG_S)
    assert (files.contents, shop.for_a_person()) == (OLDER, [])


@scene
async def test_a_declared_error_reaches_its_caller_unchanged(shop):
    create = Files(FileExistsError).tool(no_effect=FileExistsError)
    with pytest.raises(FileExistsError) as raised:
        await shop.ask(await shop.open(create), create, "plan.md")
    assert vars(raised.value) == {}


@scene
async def test_an_echoed_argument_is_no_conflict(shop):
    name = "it already exists.md"
    files = Files(lambda: f"Error: timed out while writing {name}")
    files.contents[name] = "written by the request that timed out"
    create = files.tool()
    await shop.ask(await shop.open(create), create, name)
    await asyncio.sleep(LONG_S)
    assert (files.contents, shop.for_a_person()) == (OLDER, [])


@pytest.mark.parametrize("no_effect", [(), FileExistsError])
@scene
async def test_the_conflict_of_an_inner_call_does_not_keep_the_outer_effect(shop, no_effect):
    files = Files(FileExistsError)
    create = files.tool(lambda: this_call().uuid, undo=lambda undo: None, no_effect=no_effect)

    @fenced(undo=files.delete)
    async def create_folder(path: str) -> None:
        files.contents[path] = "a folder"
        await create("plan.md")

    await shop.ask(await shop.open(create, create_folder), create_folder, "drafts")
    await asyncio.sleep(LONG_S)
    assert (files.contents, shop.for_a_person()) == (OLDER, [])
