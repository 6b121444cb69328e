"""The undo of an overwrite spares an edit that was made outside the fence."""

import asyncio
import contextvars
import itertools
import json
import logging
from dataclasses import dataclass
from hashlib import sha256

import httpx
import pytest

from epochfence import Fence, fenced, fenced_overwrite, this_call
from epochfence.agents import NotDone
from epochfence.agents.recheck import CHANGED_REASON, KEY_MISSING_REASON, UNREAD_REASON
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.stories.commands import suggest_commands
from epochfence.testing import MemoryFence, probe_blocking, run
from epochfence.testing.endless_undos import UndoKeepsFailingError
from tests.support.logs.shop import scene

EDIT = "a person's work"


class Wiki:
    """One page with a version. Each list of faults has one for each of the next requests: None, an error or a delay."""

    def __init__(self):
        self.text = "old"
        self.version = 1
        self.read_faults, self.undo_faults, self.lost_undo_answers = [], [], []
        self.alerts = []

    def put(self, text):
        self.text = text
        self.version += 1

    def tool(self, read=lambda wiki: {"text": wiki.text}, **options):
        async def before(args):
            await meet(self.read_faults)
            return read(self)

        async def restore(undo):
            await meet(self.undo_faults)
            self.put(undo.before["text"])
            await meet(self.lost_undo_answers)

        usual = {"resource": lambda args: "page", "before": before, "undo": restore, "timeout": 4, "settle": 5}

        @fenced_overwrite(**usual | options)
        async def write(
            text: str | None, takes: float = 0, is_answer_lost: bool = False, answer_size: int = 2, lands_s: float = 0
        ) -> str:
            if lands_s:
                asyncio.get_running_loop().call_later(lands_s, self.put, text)
                raise ConnectionResetError
            self.put(text)
            await asyncio.sleep(takes)
            if is_answer_lost:
                raise ConnectionResetError
            return "k" * answer_size

        return write

    async def open(self, shop, **options):
        write = self.tool(**options)
        return await shop.open(write, on_attention=self.alerts.append), write


async def meet(faults):
    fault = faults.pop(0) if faults else None
    if isinstance(fault, Exception):
        raise fault
    await asyncio.sleep(fault or 0)


def with_version(wiki):
    return {"text": wiki.text, "version": wiki.version}


def http_error(status):
    request = httpx.Request("GET", "http://127.0.0.1/page")
    return httpx.HTTPStatusError("", request=request, response=httpx.Response(status, request=request))


def raising(error):
    def read(wiki):
        if wiki.text is None:
            raise error
        return {"text": wiki.text}

    return read


def list_reasons(report):
    return [call.reason for call in report.not_undone]


async def resolve(shop, action, **options):
    (call_id,) = shop.for_a_person()
    async with shop.cluster.connect() as connection:
        async for _ in getattr(Operator(connection, "ada"), action)(call_id, **options):
            pass
    await asyncio.sleep(120)


@pytest.fixture
def wiki():
    return Wiki()


# ---- an edit after the call -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_a_rollback_spares_a_later_edit_and_tells_the_operator_what_to_do(shop, wiki, in_doubt):
    fence, write = await wiki.open(shop, in_doubt=in_doubt)
    await shop.ask(fence, write, "new")
    wiki.put(EDIT)

    report = await fence.rollback("trip")
    await asyncio.sleep(60)

    assert wiki.text == EDIT
    assert (list(report.undone), list_reasons(report)) == ([], [CHANGED_REASON])
    (alert,) = wiki.alerts
    assert f"The undo was refused: {CHANGED_REASON}" in str(alert)
    assert all(option in str(alert) for option in ("--keep", "--force", "--no-effect"))


@scene
async def test_the_alert_names_force_without_error_messages_too(shop, wiki):
    write = wiki.tool()
    async with shop.cluster.connect() as connection:
        connection.error_messages = False
        async with Fence.open([write], connection=connection, on_attention=wiki.alerts.append, tenant=None) as fence:
            await shop.ask(fence, write, "new")
            wiki.put(EDIT)
            await fence.rollback("trip")
            await asyncio.sleep(60)

    assert any("--force" in one.command for one in suggest_commands(wiki.alerts[0]))


@pytest.mark.parametrize(
    ("action", "options", "text", "is_open"),
    [
        ("keep", {}, EDIT, False),
        ("compensate_again", {}, EDIT, True),
        ("compensate_again", {"force": True}, "old", False),
    ],
)
@scene
async def test_only_force_overwrites_the_edit(shop, wiki, action, options, text, is_open):
    fence, write = await wiki.open(shop)
    await shop.ask(fence, write, "new")
    wiki.put(EDIT)
    await fence.rollback("trip")
    wiki.undo_faults = [ConnectionResetError()] * 2  # a forced undo stays forced in its retries

    await resolve(shop, action, **options)

    assert (wiki.text, bool(shop.for_a_person())) == (text, is_open)


@scene
async def test_an_undo_that_is_forced_while_no_agent_runs_is_run_by_the_next(shop, wiki):
    write = wiki.tool()
    async with Fence.open([write], connection=shop.cluster.connect(), tenant=None) as fence:
        await shop.ask(fence, write, "new")
        wiki.put(EDIT)
        await fence.rollback("trip")
    await resolve(shop, "compensate_again", force=True)

    await wiki.open(shop)
    await asyncio.sleep(60)

    assert (wiki.text, shop.for_a_person()) == ("old", [])


@pytest.mark.parametrize("edit", ["old", "new"])
@scene
async def test_an_edit_to_one_of_the_calls_own_states_needs_no_operator(shop, wiki, edit):
    fence, write = await wiki.open(shop)
    await shop.ask(fence, write, "new")
    wiki.put(edit)

    assert list_reasons(await fence.rollback("trip")) == []
    assert wiki.text == "old"


@scene
async def test_an_edit_is_spared_while_the_undo_keeps_failing(shop, wiki):
    fence, write = await wiki.open(shop)
    await shop.ask(fence, write, "new")
    wiki.undo_faults = [http_error(503)] * 4
    asyncio.get_running_loop().call_later(1.2, wiki.put, EDIT)

    assert list_reasons(await fence.rollback("trip")) == [CHANGED_REASON]
    assert wiki.text == EDIT


@pytest.mark.parametrize("edit", [None, EDIT])
@scene
async def test_a_result_that_is_too_large_or_found_by_lookup_is_checked_too(shop, wiki, edit):
    fence, write = await wiki.open(shop, lookup=lambda undo: "found")
    for options, answer in (({"answer_size": 300_000}, "k" * 300_000), ({"is_answer_lost": True}, "found")):
        wiki.put("old")
        assert await shop.ask(fence, write, "new", conversation=answer[:5], **options) == answer
        wiki.put(edit or "new")

        await fence.rollback(answer[:5])

        assert wiki.text == (edit or "old")


@pytest.mark.parametrize("options", [{"recheck": False}, {"deferred": True}])
@scene
async def test_a_tool_that_does_not_recheck_reads_once_and_overwrites(shop, wiki, options):
    reads = []
    fence, write = await wiki.open(shop, read=lambda wiki: reads.append(1) or {"text": wiki.text}, **options)
    await shop.ask(fence, write, "new")
    wiki.put(EDIT)

    await fence.rollback("trip")

    assert (wiki.text, reads) == ("old", [1])


@scene
async def test_a_result_that_was_stored_without_the_check_is_undone_as_before(shop, wiki):
    write = wiki.tool(recheck=False)
    async with Fence.open([write], connection=shop.cluster.connect(), tenant=None) as fence:
        await shop.ask(fence, write, "new")
    fence, _ = await wiki.open(shop)

    assert list_reasons(await fence.rollback("trip")) == []
    assert wiki.text == "old"


@pytest.mark.parametrize("fault", [{"is_answer_lost": True}, {"takes": 6}])
@scene
async def test_a_call_in_doubt_is_undone_without_an_operator(shop, wiki, fault):
    fence, write = await wiki.open(shop, read=with_version)
    await shop.ask(fence, write, "first")

    assert isinstance(await shop.ask(fence, write, "second", **fault), NotDone)
    await asyncio.sleep(60)
    assert wiki.text == "first"

    await fence.rollback("trip")
    assert (wiki.text, wiki.alerts) == ("old", [])


@pytest.mark.parametrize("options", [{}, {"read": with_version}])
@scene
async def test_the_last_undo_spares_an_edit_if_the_first_has_found_the_write(shop, wiki, options):
    fence, write = await wiki.open(shop, **options)
    assert isinstance(await shop.ask(fence, write, "new", is_answer_lost=True), NotDone)
    await asyncio.sleep(3)
    assert wiki.text == "old"

    wiki.put(EDIT)
    await asyncio.sleep(60)

    assert wiki.text == EDIT
    assert [CHANGED_REASON in str(alert) for alert in wiki.alerts] == [True]


def with_next_version(undo):
    return {"text": undo.args["text"], "version": 3}  # the first undo has written version 2


@pytest.mark.parametrize("options", [{}, {"read": with_version, "after": with_next_version}])
@pytest.mark.parametrize("lands_s", [2, 6, 8.5])
@scene
async def test_a_write_that_lands_after_the_first_undo_is_still_undone(shop, wiki, options, lands_s):
    fence, write = await wiki.open(shop, **options)
    assert isinstance(await shop.ask(fence, write, "new", lands_s=lands_s), NotDone)
    await asyncio.sleep(60)
    assert (wiki.text, wiki.alerts) == ("old", [])


# ---- what counts as one state ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("edit_after", [None, 0, 2, 3])
@scene
async def test_writes_to_a_record_with_a_version_roll_back_as_far_as_an_edit(shop, wiki, edit_after):
    fence, write = await wiki.open(shop, read=with_version)
    for number in range(4):
        await shop.ask(fence, write, f"text {number}")
        if number == edit_after:
            wiki.put(EDIT)

    report = await fence.rollback("trip")

    assert wiki.text == ("old" if edit_after is None else EDIT)
    assert len(report.not_undone) == (0 if edit_after is None else edit_after + 1)


@pytest.mark.parametrize(
    ("read", "reasons"), [(lambda wiki: {"text": wiki.text}, []), (with_version, [CHANGED_REASON])]
)
@scene
async def test_an_undo_whose_answer_is_lost_is_escalated_only_if_before_reads_a_version(shop, wiki, read, reasons):
    fence, write = await wiki.open(shop, read=read)
    await shop.ask(fence, write, "new")
    wiki.lost_undo_answers = [ConnectionResetError()]

    assert list_reasons(await fence.rollback("trip")) == reasons
    assert wiki.text == "old"


@scene
async def test_an_edit_during_an_undo_that_then_fails_is_spared(shop, wiki):
    async def time_out(undo):
        wiki.put(EDIT)
        raise TimeoutError

    fence, write = await wiki.open(shop, undo=time_out)
    await shop.ask(fence, write, "new")

    assert list_reasons(await fence.rollback("trip")) == [CHANGED_REASON]


@scene
async def test_an_undo_that_stops_halfway_goes_on_when_it_is_forced(shop):
    team, faults = {"ada"}, [None, ConnectionResetError()]

    async def remove_added(undo):
        for name in sorted(team - undo.before):
            await meet(faults)
            team.remove(name)

    @fenced_overwrite(resource=lambda args: "team", before=lambda args: set(team), undo=remove_added)
    async def add_members(names: list[str]) -> None:
        team.update(names)

    fence = await shop.open(add_members)
    await shop.ask(fence, add_members, ["bob", "eve"])

    assert list_reasons(await fence.rollback("trip")) == [CHANGED_REASON]
    await resolve(shop, "compensate_again", force=True)
    assert team == {"ada"}


@dataclass
class Tags:
    names: set[int]


@scene
async def test_the_order_of_a_dict_or_a_set_does_not_count(shop, wiki):
    def read(wiki):
        order = 1 if wiki.version % 2 else -1
        fields = [("text", wiki.text), ("tags", Tags(set([0, 8, 16][::order])))]  # these collide in a small set
        return dict(fields[::order])

    fence, write = await wiki.open(shop, read=read)
    await shop.ask(fence, write, "new")
    wiki.put("new")

    assert list_reasons(await fence.rollback("trip")) == []


class NoSuchPageError(Exception):
    pass


@pytest.mark.parametrize("error", [NoSuchPageError(), KeyError("page"), FileNotFoundError(), http_error(404)], ids=repr)
@pytest.mark.parametrize("edit", [None, EDIT])
@scene
async def test_the_error_for_a_deleted_record_is_a_state(shop, wiki, error, edit):
    fence, write = await wiki.open(shop, read=raising(error))
    assert await shop.ask(fence, write, None) == "kk"
    wiki.put(edit)

    await fence.rollback("trip")

    assert wiki.text == (edit or "old")


@scene
async def test_a_record_that_a_person_has_deleted_stays_deleted(shop, wiki):
    fence, write = await wiki.open(shop, read=raising(http_error(404)))
    await shop.ask(fence, write, "new")
    wiki.put(None)

    assert list_reasons(await fence.rollback("trip")) == [CHANGED_REASON]
    assert wiki.text is None


@scene
async def test_an_outage_is_not_taken_for_the_deleted_record(shop, wiki):
    fence, write = await wiki.open(shop, read=raising(http_error(404)))
    await shop.ask(fence, write, None)
    wiki.put(EDIT)
    wiki.read_faults = [http_error(503)] * 2

    assert list_reasons(await fence.rollback("trip")) == [CHANGED_REASON]
    assert wiki.text == EDIT


@pytest.mark.parametrize("read", [lambda wiki: {"text": wiki.text}, with_version])
@pytest.mark.parametrize("edit", [None, EDIT])
@scene
async def test_an_outer_call_and_its_inner_calls_know_each_others_writes(shop, wiki, read, edit):
    write = wiki.tool(read=read)

    @fenced_overwrite(
        resource=lambda args: "page", before=lambda args: read(wiki), undo=lambda undo: wiki.put(undo.before["text"])
    )
    async def rewrite() -> None:
        for number in range(2):
            wiki.put(f"outer {number}")
            await write(f"inner {number}")
        wiki.put("last")

    fence = await shop.open(write, rewrite, on_attention=wiki.alerts.append)
    await shop.ask(fence, write, "first")
    await shop.ask(fence, rewrite)
    if edit:
        wiki.put(edit)

    await fence.rollback("trip")
    await asyncio.sleep(60)

    assert (wiki.text, bool(wiki.alerts)) == (edit or "old", bool(edit))


# ---- reads that fail ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("faults", [[ConnectionResetError()] * 3, [http_error(503)] * 3, [1_000]], ids=repr)
@pytest.mark.parametrize("takes", [0, 3.9])
@scene
async def test_a_failed_read_after_the_tool_keeps_the_success_and_escalates_its_undo(shop, wiki, faults, takes):
    fence, write = await wiki.open(shop)
    wiki.read_faults = [None, *faults]

    assert await shop.ask(fence, write, "new", takes=takes) == "kk"
    await asyncio.sleep(60)
    wiki.read_faults = []

    assert list_reasons(await fence.rollback("trip")) == [UNREAD_REASON]
    assert wiki.text == "new"


@scene
async def test_a_read_that_fails_once_after_the_tool_is_repeated(shop, wiki):
    fence, write = await wiki.open(shop)
    wiki.read_faults = [None, ConnectionResetError()]
    await shop.ask(fence, write, "new")

    assert list_reasons(await fence.rollback("trip")) == []


@pytest.mark.parametrize("fault", [http_error(503), RuntimeError(), 1_000], ids=repr)
@scene
async def test_a_read_that_keeps_failing_is_escalated_and_retried_as_an_undo_is(shop, wiki, fault):
    fence, write = await wiki.open(shop)
    await shop.ask(fence, write, "new")
    wiki.read_faults = [fault] * 1_000

    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(300)
    assert (wiki.text, len(wiki.alerts)) == ("new", 1)

    wiki.read_faults = []
    assert "keeps failing" in str(await rollback)
    await asyncio.sleep(600)
    assert wiki.text == "old"


def test_a_memory_fence_fails_the_test_for_a_read_that_keeps_failing(wiki):
    write = wiki.tool()

    async def play():
        async with MemoryFence.open([write], tenant=None) as fence:
            with fence.step("trip", step=1, tool_call_id="a"):
                await write("new")
            wiki.read_faults = [RuntimeError("no session")] * 100
            await fence.rollback("trip")

    with pytest.raises(UndoKeepsFailingError, match="no session"):
        run(play())


# ---- what `before` gets ---------------------------------------------------------------------------------------------

USER = contextvars.ContextVar("user")
NEEDS = {
    "'self'": lambda args: args["self"].rows,
    "'db'": lambda args: args.get("db"),
    "context variable 'user'": lambda args: USER.get(),
}


def make_shop(before, **options):
    class Prices:
        id = "prices"

        def __init__(self):
            self.rows = [1]

        @fenced_overwrite(
            resource=lambda args: "price", before=before, undo=lambda undo: None, unlogged="db", **options
        )
        async def set_price(self, price: int, db: str) -> None:
            self.rows = [price]

    return Prices()


@pytest.mark.parametrize("need", NEEDS)
@scene
async def test_a_before_that_needs_its_caller_is_refused_before_any_effect(shop, need):
    USER.set("ada")
    prices, opted_out = make_shop(NEEDS[need]), make_shop(NEEDS[need], recheck=False, name="unchecked")
    fence = await shop.open(prices.set_price, opted_out.set_price)

    with pytest.raises(UsageError, match=f"{need}.* add recheck=False"):
        await shop.ask(fence, prices.set_price, 2, "main")
    await shop.ask(fence, opted_out.set_price, 2, "main")

    assert (prices.rows, opted_out.rows) == ([1], [2])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_every_read_has_the_same_arguments_and_the_same_call(shop, in_doubt):
    reads, uuids = [], []

    def before(args):
        reads.append((list(args["names"]), this_call().uuid, USER.get(None)))
        return len(uuids)

    @fenced(resource=lambda args: "team", before=before, undo=lambda undo: None, in_doubt=in_doubt)
    async def add(names: list[str]) -> None:
        uuids.append(this_call().uuid)
        names.clear()

    USER.set("ada")
    fence = await shop.open(add)
    await shop.ask(fence, add, ["bob"])
    await fence.rollback("trip")

    assert reads == [(["bob"], uuids[0], None)] * 4


def test_recheck_must_be_a_bool(wiki):
    with pytest.raises(UsageError, match="write recheck=True or recheck=False"):
        wiki.tool(recheck="false")


# ---- what is stored -------------------------------------------------------------------------------------------------


def find_after(shop):
    payloads = [one.decision.payload for one in shop.cluster.decisions() if b"@after" in (one.decision.payload or b"")]
    return json.loads(payloads[0])["@after"]


@scene
async def test_the_state_after_a_call_with_a_hidden_value_has_a_slow_digest(shop, wiki):
    fence, write = await wiki.open(shop, unlogged="text")
    await shop.ask(fence, write, "1234")

    assert find_after(shop).startswith("scrypt:")
    assert sha256(b'{"text": "1234"}').hexdigest()[:32] not in find_after(shop)
    assert list_reasons(await fence.rollback("trip")) == []


@pytest.mark.parametrize(("later_keys", "reasons"), [(("new", "first"), []), (("new",), [KEY_MISSING_REASON])])
@scene
async def test_the_digest_is_keyed_and_survives_a_rotation(shop, wiki, later_keys, reasons):
    write = wiki.tool()
    async with shop.cluster.connect() as connection:
        connection.digest_keys = ("first",)
        async with Fence.open([write], connection=connection, tenant=None) as fence:
            await shop.ask(fence, write, "new")
        connection.digest_keys = later_keys
        async with Fence.open([write], connection=connection, tenant=None) as fence:
            report = await fence.rollback("trip")

    assert find_after(shop).startswith("key-")
    assert list_reasons(report) == reasons


@pytest.mark.parametrize(("old", "new", "advice"), [(300_000, 1, "before="), (1, 300_000, "unlogged=")])
@scene
async def test_a_call_that_is_too_large_to_start_tells_the_developer(shop, wiki, caplog, old, new, advice):
    fence, write = await wiki.open(shop)
    wiki.put("x" * old)

    assert isinstance(await shop.ask(fence, write, "y" * new), NotDone)

    (message,) = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert all(part in message for part in ("write", "too large", advice, "max_body_bytes"))


# ---- the probe ------------------------------------------------------------------------------------------------------


def probe_wiki(wiki, write):
    return probe_blocking(write, {"text": "new"}, observe=lambda: wiki.text, network=False)


@pytest.mark.parametrize("read", [lambda wiki: {"text": wiki.text}, with_version])
def test_the_probe_passes_a_before_that_suits_the_check(wiki, read):
    report = probe_wiki(wiki, wiki.tool(read=read, settle=0))

    assert report.ok, report


def count_views():
    views = itertools.count()
    return lambda wiki: {"text": wiki.text, "views": next(views)}


def lag_by_one_read():
    seen = ["old"]
    return lambda wiki: seen.append(wiki.text) or {"text": seen[-2]}


@pytest.mark.parametrize("make_read", [count_views, lag_by_one_read])
def test_the_probe_fails_a_before_that_would_escalate_each_undo(wiki, make_read):
    report = probe_wiki(wiki, wiki.tool(read=make_read(), settle=0))

    assert "the fence would escalate this undo" in report.findings[0].problem
    assert "recheck=False" in report.findings[0].fix


def test_the_probe_fails_a_before_that_needs_a_context_variable(wiki):
    context = contextvars.copy_context()
    context.run(USER.set, "ada")

    report = context.run(probe_wiki, wiki, wiki.tool(read=lambda wiki: USER.get(), settle=0))

    assert "context variable 'user'" in report.findings[0].problem
