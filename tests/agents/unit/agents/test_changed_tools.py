"""A deploy changes a tool while its calls are in the log: undos, repeated steps, keys and earlier names."""

import asyncio
import json
from collections import Counter

import pytest

from epochfence.agents import Fence, ToolChangedError, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.agents.checking import check_tools
from epochfence.clients import MemoryJournal, Planner, call_ids
from epochfence.errors import UsageError
from tests.support.logs.deployed_tools import (
    GUEST_AND_READER,
    READER,
    call,
    checked,
    release,
    roles,
    roll_back,
    source,
)
from tests.support.logs.shop import scene


def invoice(more="", kind="class Invoice(BaseModel):"):
    return f"{kind}\n    number: int\n    {more}"


def plain(more=""):
    return invoice(more, "@dataclass\nclass Invoice:")


def row(more=""):
    return invoice(more, "class Invoice(NamedTuple):")


REFUND = invoice(kind="class Refund(BaseModel):")


# ---- the undo --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "given", "after", "values"),
    [
        (source("a: str, depot: str = 'north'"), "'x'", source("a: str, depot: str = 'south'"), "'depot': 'north'"),
        (source("a: Decimal = Decimal('1.50')"), "", source("a: Decimal = Decimal(2)"), "Decimal('1.50')"),
        (source("a: str"), "'x'", source("a: str, new: int = 3"), "{'a': 'x'}"),
        (source("a: int"), "1", source("a: int | None"), "{'a': 1}"),
        (source("a: int, b: int"), "1, 2", source("a: int, **more"), "{'a': 1, 'b': 2}"),
        (
            source("a: Invoice", invoice()),
            "Invoice(number=1)",
            source("a: Invoice", invoice("m: Any = None")),
            "m=None",
        ),
        (source("a: list", plain()), "[Invoice(1)]", source("a: list", plain("m: Any = None")), "number=1, m=None"),
        (source("a: Invoice", row()), "Invoice(1)", source("a: Invoice", row("m: Any = None")), "number=1, m=None"),
        (source("a: Invoice", invoice()), "Invoice(number=1)", source("a: Refund", REFUND), "Refund(number=1)"),
        (source("a: Role", READER), "Role.ADMIN", source("a: Role", roles("READER ADMIN OWNER")), "ADMIN"),
        (source("a", READER), "Role.ADMIN", source("a", roles("READER ADMIN OWNER")), "ADMIN"),
    ],
)
@scene
async def test_the_undo_gets_what_the_tool_got(shop, before, given, after, values):
    await call(shop, before, f"tool({given})")
    report = await roll_back(shop, after, module="moved")
    assert (len(report.undone), report.not_undone) == (1, [])
    assert values in repr(shop.undone)


TIMES_100 = "@field_validator('number')\n    def cents(cls, number): return number * 100"
SWALLOWS = "def quiet(undo):\n    try:\n        undone.append(undo.args['a'])\n    except Exception:\n        pass"


@pytest.mark.parametrize(
    ("before", "given", "after"),
    [
        (source("a: str"), "'0042'", source("a: int")),
        (source("a: str"), "'12'", source("a: Decimal")),
        (source("a: int"), "5", source("a: float")),
        (source("a: date"), "date(2026, 1, 2)", source("a")),
        (source("a: str"), "'0042'", source("a: int", SWALLOWS, undo="quiet(undo)")),
        (source("a: str"), "'0042'", source("a: int", undo="undone.append(undo.args.get('a'))")),
        (source("a: str"), "'0042'", source("a: int", undo="(lambda a: undone.append(a))(**undo.args)")),
        (source("level: str = 'reader'"), "'admin'", source("role: str = 'reader'")),
        (source("a: str, depot: str = 'north'"), "'x'", source("a: str")),
        (source("a: str"), "'x'", source("a: str, new: int = 3", undo="undone.append(undo.args['new'])")),
        (source("a: list = [1]"), "", source("a: list = [2]")),
        (source("a: Invoice", invoice()), "Invoice(number=1)", source("a: Invoice", invoice("tax: int = 19"))),
        (source("a: Invoice", invoice()), "Invoice(number=1)", source("a: Invoice", invoice("tax: int"))),
        (source("a: Invoice", invoice()), "Invoice(number=1)", source("a: Invoice", invoice(TIMES_100))),
        (source("a: Invoice", invoice("tax: int")), "Invoice(number=1, tax=7)", source("a: Invoice", invoice())),
        (source("a: list", plain()), "[Invoice(1)]", source("a: list", plain("tax: int = 19"))),
        (source("a: list", plain()), "[Invoice(1)]", source("a: list")),
        (source("a: Role", READER), "Role.ADMIN", source("a: Role", GUEST_AND_READER)),
        (source("a", READER), "Role.ADMIN", source("a", GUEST_AND_READER)),
        (source("a: Role = Role.ADMIN", READER), "", source("a: Role = Role.READER", GUEST_AND_READER)),
        (
            source("a: Invoice", READER + invoice("role: Role")),
            "Invoice(number=1, role=Role.ADMIN)",
            source("a: Invoice", GUEST_AND_READER + invoice("role: Role")),
        ),
        (
            source("a: Invoice", invoice("net: str")),
            "Invoice(number=1, net='1.50')",
            source("a: Invoice", invoice("net: Decimal")),
        ),
        (source("a: Invoice", invoice()), "Invoice(number=1)", source("a: Refund | Invoice", f"{REFUND}\n{invoice()}")),
        (
            source("a: Invoice", row("tax: int")),
            "Invoice(1, 7)",
            source("a: Invoice", invoice(kind="class Invoice(NamedTuple):\n    tax: int")),
        ),
    ],
)
@scene
async def test_a_person_is_asked_if_the_undo_would_get_another_value(shop, before, given, after):
    await call(shop, before, f"tool({given})")
    report = await roll_back(shop, after, module="moved")
    assert (report.undone, shop.undone) == ([], [])
    assert "0042" not in report.not_undone[0].reason
    await asyncio.sleep(60)
    assert shop.for_a_person()


@scene
async def test_an_undo_that_reads_no_changed_value_runs(shop):
    await call(shop, source("a: str, b: int"), "tool('0042', 7)")
    undo = "undone.append((undo.args['b'], undo.args.get('new', 'north')))"
    await roll_back(shop, source("a: int, b: int, new: str = 'south'", undo=undo))
    assert shop.undone == [(7, "north")]


@scene
async def test_a_model_that_is_made_of_all_values_does_not_take_a_changed_one_for_none(shop):
    await call(shop, source("number: str"), "tool('0042')")
    optional = "class Invoice(BaseModel):\n    number: int | None"
    code = source("number: int", optional, undo="undone.append(Invoice.model_validate(undo.args))")
    async with release(shop, code) as (fence, _):
        undoing = asyncio.create_task(fence.rollback("trip"))
        await asyncio.sleep(600)
        undoing.cancel()
    assert (shop.undone, bool(shop.for_a_person())) == ([], True)


def with_old_state(kind):
    reader = f"def read(args) -> {kind}: return '0042'"
    return source("", reader, "undone.append(undo.before)", "resource=lambda args: 'r', before=read")


@scene
async def test_an_old_state_that_today_s_annotation_would_change_is_left_to_a_person(shop):
    await call(shop, with_old_state("str"), "tool()")
    assert "before=" in (await roll_back(shop, with_old_state("int"))).not_undone[0].reason
    assert shop.undone == []


@scene
async def test_a_mutable_default_reaches_the_undo_as_the_object_itself(shop):
    code = source("seats: list = SEATS", "SEATS = []", "undo.args['seats'].clear()", returns="seats.append(1) or 'ok'")
    async with release(shop, code) as (fence, app):
        await shop.ask(fence, app.tool)
        await fence.rollback("trip")
        assert app.SEATS == []


async def given_up_with(shop, arguments):
    """Leave a call with these stored arguments that is owed an undo."""
    async with shop.cluster.connect() as connection:
        planner = Planner(connection, "agent")
        await planner.give_up(await planner.open("tool", json.dumps(arguments), runner="agent"))


@scene
async def test_a_default_that_an_older_version_did_not_store_is_not_guessed(shop):
    await given_up_with(shop, {"a": "x"})
    async with release(shop, source("a: str, depot: str = 'south'", undo="undone.append(undo.args['depot'])")):
        await asyncio.sleep(60)
    assert shop.undone == []
    assert len(shop.for_a_person()) == 1


@scene
async def test_an_undo_may_state_the_default_that_an_older_version_did_not_store(shop):
    await given_up_with(shop, {"a": "x"})
    undo = "undone.append(undo.args.get('depot', 'north'))"
    async with release(shop, source("a: str, depot: str = 'south'", undo=undo)):
        await asyncio.sleep(60)
    assert set(shop.undone) == {"north"}


@scene
async def test_a_call_of_a_newer_version_is_neither_undone_nor_repeated(shop):
    newer = {"a": "x", "@types": {"@format": 5, "@defaults": "in a form of its own"}}
    await given_up_with(shop, newer)
    async with shop.cluster.connect() as connection:
        planner, call_id = Planner(connection, "agent"), call_ids.for_step("trip", 1, "a")
        await planner.complete(await planner.open("tool", json.dumps(newer), runner="agent", call_id=call_id), b"{}")
    assert "newer version" in str(await call(shop, source("a: str"), "tool('x')"))
    assert (shop.started, shop.undone) == ([], [])


@scene
async def test_keywords_stand_under_their_own_names_and_may_be_unlogged(shop):
    options = "unlogged='card', key=lambda args: (args['seat'], args['more']['seat'])"
    undo = "undone.append((dict(undo.args), undo.args['more'], undo.args.get('more')))"
    code = source("**more: int", undo=undo, options=options)
    await call(shop, code, "tool(seat=12, card='4242 4242')", "tool(seat=12)")
    await roll_back(shop, code)
    assert (len(shop.started), shop.undone) == (1, [({"seat": 12},) * 3])
    assert "4242 4242" not in repr(shop.cluster.decisions())


# ---- a repeated step -------------------------------------------------------------------------------------------------

ONE = "tool(Invoice(number=1))"
DUMPED = "tool(Invoice(number=1).model_dump())"
AS_CENTS = "@field_serializer('number')\n    def cents(self, number): return number * 100"
BY_INVOICE, BY_ALL = "key=lambda args: args['a']", "key=lambda args: args"
THREE_MORE = "b: int = 1\n    c: int = 2\n    d: int = 3\n    e: Any = None"


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        (source("a: Invoice", invoice()), source("a: Invoice", invoice("memo: str | None = None")), ONE),
        (source("a: Invoice", invoice()), source("a: Invoice", invoice("tax: int = 19")), ONE),
        (source("a: list[Invoice]", plain()), source("a: list[Invoice]", plain("tax: int = 19")), "tool([Invoice(1)])"),
        (source("a: list", plain()), source("a: list", plain()), "tool([Invoice(1)])"),
        (source("a: list", plain()), source("a: list", plain("tax: int = 19")), "tool([Invoice(1)])"),
        (source("a: Invoice", row()), source("a: Invoice", row("tax: int = 19")), "tool(Invoice(1))"),
        (source("a: Decimal", "NET = '1.5'"), source("a: Decimal", "NET = '1.50'"), "tool(Decimal(NET))"),
        (source("a: int"), source("a: int, b: int = 2"), "tool(1)"),
        (source("a: int, b: int = 1"), source("a: int, b: int = 2"), "tool(1)"),
        (source("a: int, b: int = 1"), source("a: int, b: int = 2"), "tool(1, 1)"),
        (source("a: int, b: int = 1"), source("a: int"), "tool(1)"),
        (source("a", invoice(), options=BY_INVOICE), source("a", invoice("m: int = 0"), options=BY_INVOICE), ONE),
        (source("a", invoice(), options=BY_INVOICE), source("a", invoice(THREE_MORE), options=BY_INVOICE), ONE),
        (source("a: int", options=BY_ALL), source("a: int, b: int = 2", options=BY_ALL), "tool(1)"),
    ],
)
@scene
async def test_a_change_that_keeps_the_meaning_keeps_the_call(shop, before, after, text):
    await call(shop, before, text)
    assert (await call(shop, after, text, module="moved"), len(shop.started)) == ("ok", 1)


@pytest.mark.parametrize(
    ("before", "first", "after", "second"),
    [
        (source("level: str"), "tool('admin')", source("role: str"), "tool('admin')"),
        (source("a: str"), "tool('0042')", source("a: int"), "tool(42)"),
        (source("a: int"), "tool(1)", source("a: int, b: int"), "tool(1, 2)"),
        (source("a: int, b: int"), "tool(1, 2)", source("a: int"), "tool(1)"),
        (source("a: Invoice", invoice("tax: int = 7")), ONE, source("a: Invoice", invoice("tax: int = 19")), ONE),
        (source("a: list", plain("t: int = 7")), "tool([Invoice(1)])", source("a: list", plain("t: int = 9")), None),
        (source("a: str"), "tool('4242')", source("a: str", options="unlogged='a'"), "tool('4242')"),
        (source("a: int", options="name='old'"), "tool(1)", source("b: int"), "tool(1)"),
        (source("a: Invoice", invoice()), ONE, source("a: Invoice", invoice(TIMES_100)), ONE),
        (source("a: Role", READER), "tool(Role.ADMIN)", source("a: Role", GUEST_AND_READER), None),
        (source("a", row()), "tool(Invoice(1))", source("a", row("tax: int = 19")), None),
        (source("a", READER), "tool(Role.ADMIN)", source("a", GUEST_AND_READER), None),
        (source("a: int, b: int"), "tool(1, 2)", source("first: int, a: int"), None),
        (source("a: bytes"), "tool(b'ab')", source("a: str"), "tool('ab')"),
        (source("a: Invoice", invoice()), ONE, source("a: Invoice", invoice(AS_CENTS)), ONE),
        (source("a: dict", invoice()), DUMPED, source("a: dict", invoice("memo: Any = None")), DUMPED),
        (source("a: dict", invoice()), DUMPED, source("a: dict", invoice("tax: int = 19")), DUMPED),
    ],
)
@scene
async def test_a_step_that_may_be_the_same_call_is_refused(shop, before, first, after, second):
    await call(shop, before, first)
    refusal = await call(shop, after, second or first)
    assert (refusal.call_id, len(shop.started)) == ("step/trip/1/a/0", 1)


TAXED = source("a: Invoice", invoice("tax: int = 7\n    day: date | None = None"))


@pytest.mark.parametrize(
    ("before", "first", "after", "second"),
    [
        (source("a: int"), "tool(1)", source("a: int, b: int = 2"), "tool(2)"),
        (source("a: Decimal"), "tool(Decimal(1))", source("a: Decimal, b: int = 2"), "tool(Decimal(2))"),
        (source("a: Invoice", invoice()), "tool(Invoice(number=2))", source("a: Invoice", invoice("m: int = 0")), ONE),
        (source("a: list", plain()), "tool([Invoice(Decimal(1))])", None, "tool([Invoice(Decimal(2))])"),
        (TAXED, "tool(Invoice(number=1, tax=19))", None, ONE),
        (TAXED, "tool(Invoice(number=1, day='2026-01-01'))", None, "tool(Invoice(number=1, day='2026-01-02'))"),
        (source("a"), "tool({'x': 1})", None, "tool({'x': 2, 'y': None})"),
        (source("a"), "tool({'x': 1})", None, "tool({'y': 1})"),
        (source("a: int, b: int"), "tool(1, 2)", None, "tool(2, 1)"),
        (source("a", READER), "tool(Role.ADMIN)", None, "tool(Role.READER)"),
        (source("a: Invoice", invoice(TIMES_100)), ONE, None, "tool(Invoice(number=2))"),
        (source("a: int, b: int = 1"), "tool(1)", None, "tool(1, 2)"),
    ],
)
@scene
async def test_a_call_with_other_values_is_not_taken_for_the_first(shop, before, first, after, second):
    await call(shop, before, first)
    assert "with other arguments" in str(await call(shop, after or before, second))
    assert len(shop.started) == 1


@scene
async def test_an_earlier_call_without_an_effect_leaves_no_doubt(shop):
    await call(shop, source("level: str", options="refused=lambda answer: True"), "tool('admin')")
    assert await call(shop, source("role: str"), "tool('admin')") == "ok"


async def as_model(shop, code, sent, **filled):
    async with release(shop, code) as (fence, app):
        asked = ModelCall(lambda: CallIdentity("trip", "1", "a"), "tool", "a", sent, fence.tool_of(app.tool))
        return await fence.around(asked, lambda: app.tool(**sent | filled))


@scene
async def test_a_model_s_call_stays_one_whatever_its_framework_fills_in_or_converts(shop):
    await as_model(shop, source("a: str, depot: str = 'north'"), {"a": "0042"}, depot="north")
    assert await as_model(shop, source("a: int, depot: str = 'south'"), {"a": "0042"}, a=42, depot="south") == "ok"
    assert len(shop.started) == 1


def paying(more):
    return source("", invoice(more), answer="Invoice", returns="Invoice(number=5, tax=7)")


@pytest.mark.parametrize("more", ["tax: int", "tax: int = 19", TIMES_100])
@scene
async def test_a_repeated_caller_gets_no_other_answer_and_a_model_reads_the_stored_one(shop, more):
    await call(shop, paying(""), "tool()")
    assert isinstance(await call(shop, paying(more), "tool()"), ToolChangedError)
    assert repr(await call(shop, paying("memo: Any = None"), "tool()")) == "Invoice(number=5, memo=None)"
    assert (await as_model(shop, paying(more), {}), len(shop.started)) == ({"number": 5}, 1)


@scene
async def test_a_repeated_caller_gets_no_other_member_of_an_enum(shop):
    await call(shop, source("", READER, answer="Role", returns="Role.ADMIN"), "tool()")
    renumbered = source("", GUEST_AND_READER, answer="Role", returns="Role.ADMIN")
    assert isinstance(await call(shop, renumbered, "tool()"), ToolChangedError)


# ---- earlier names ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", ["", BY_INVOICE, "key=lambda args: args['card']"])
@scene
async def test_a_tool_takes_over_the_calls_and_keys_of_its_earlier_names(shop, key):
    def code(option):
        return source("a: int, card: SecretStr", options=f"{option}, {key}")

    await call(shop, code("name='old'"), "tool(1, SecretStr('4242'))")
    assert await call(shop, code("was=['older', 'old']"), "tool(1, SecretStr('4242'))") == "ok"
    report = await roll_back(shop, code("was='old'"))
    assert (len(shop.started), len(report.undone), shop.undone) == (1, 1, [{"a": 1}])


@scene
async def test_a_fence_names_the_undos_that_it_cannot_run_and_an_earlier_name_runs_them(shop, caplog):
    await given_up_with(shop, {"a": 1})
    async with release(shop, source("a: int", options="name='new'")):
        await asyncio.sleep(1)
    assert "was=" in caplog.text
    assert shop.undone == []
    async with release(shop, source("a: int", options="name='new', was='tool'")):
        await asyncio.sleep(60)
    assert shop.undone[0] == {"a": 1}


@scene
async def test_the_positions_of_version_0_2_0_in_a_journal_hide_no_undo(shop):
    await given_up_with(shop, {"a": 1})
    journal = MemoryJournal()
    async with shop.cluster.connect() as connection:
        ends = Counter(found.partition for found in shop.cluster.decisions())
        journal.done_keys(connection.decisions_topic_id, "agent").move(ends)
    await shop.open(fenced(undo=shop.undone.append, name="tool")(lambda a: None), journal=journal)
    await asyncio.sleep(60)
    assert shop.undone[0].args == {"a": 1}


@scene
async def test_a_name_belongs_to_one_tool(shop):
    with pytest.raises(UsageError, match="both claim the calls of add"):
        await shop.open(shop.tool(), shop.tool(name="put", was="add"))
    with pytest.raises(UsageError, match="was is"):
        shop.tool(was=[shop.tool()])


# ---- before a deploy -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("after", "problem", "caution"),
    [
        (source("a: str, depot: str = 'south'"), None, None),
        (source("a: str, depot: str = 'north'", options="name='new', was='tool'"), None, None),
        (source("a: str, depot: str = 'north', new: int = 1"), None, "no value of 'new'"),
        (source("a: int, depot: str = 'north'"), "the value of 'a'", None),
        (source("a: str"), "the call had 'depot'", None),
        (source("a: str, depot: str = 'north'", options="name='new'"), "no tool has this name", None),
    ],
)
@scene
async def test_the_check_names_the_standing_calls_that_new_code_could_not_undo(shop, after, problem, caution):
    before = source("a: str, depot: str = 'north'", options="refused=lambda answer: answer == '0'", returns="a")
    async with release(shop, before) as (fence, app):
        with fence.step("trip", step=1, tool_call_id="a"):
            await app.tool("0042"), await app.tool("0"), await app.tool("007")
        await fence.undo("step/trip/1/a/2")
    check = await checked(shop, after)
    assert check.calls == 1
    for findings, expected in ((check.problems, problem), (check.cautions, caution)):
        assert [(expected in str(one), one.call_ids) for one in findings] == [(True, ["step/trip/1/a/0"])] * bool(
            expected
        )


@scene
async def test_the_check_reads_the_old_states_and_leaves_other_agents_alone(shop):
    await call(shop, with_old_state("str"), "tool()")
    fence = await shop.open(add := shop.tool(), name="other")
    await shop.ask(fence, add, "a", conversation="other")
    assert (await checked(shop, with_old_state("str"))).problems == []
    assert "problem: tool: the value of before=" in str(await checked(shop, with_old_state("int")))


@pytest.mark.parametrize(
    ("before", "after", "is_run_again"),
    [
        ("", BY_INVOICE, True),
        (BY_INVOICE, "", True),
        (BY_INVOICE, "key=lambda args: ('invoice', args['a'])", True),
        (BY_INVOICE, "key=lambda args: str(args['a'])", False),
        (BY_INVOICE, f"{BY_INVOICE}, name='new', was='tool'", False),
        ("key=lambda args: 'x' * 600", "key=lambda args: 'x' * 600", False),
        (f"{BY_INVOICE}, unlogged='a'", f"{BY_INVOICE}, unlogged='a'", False),
    ],
)
@scene
async def test_the_check_names_the_calls_that_a_new_key_would_run_again(shop, before, after, is_run_again):
    await call(shop, source("a: int = 0", options=before), "tool(1)")
    check = await checked(shop, source("a: int = 0", options=after))
    await call(shop, source("a: int = 0", options=after), "tool(1)")
    assert ("runs the tool again" in str(check), len(shop.started)) == (is_run_again, 1 + is_run_again)


@scene
async def test_a_check_that_has_found_nothing_to_check_says_so(shop):
    with pytest.warns(UserWarning, match="has no call of this agent"):
        assert (await checked(shop, source("a: int"))).log_is_empty
    fence = await shop.open(add := shop.tool(), name="shop")
    await shop.ask(fence, add, "a")
    with pytest.raises(UsageError, match="name='shop'"):
        check_tools([add], shop.cluster)


READS_AFTER_A_RENAME = {
    "nothing": (lambda args: None, True),
    "another parameter": (lambda args: args["queue"], True),
    "the old name": (lambda args: args["title"], False),
    "the new name": (lambda args: args.get("subject"), False),
    "all": (lambda args: dict(**args), False),
}


@pytest.mark.parametrize("reads", READS_AFTER_A_RENAME)
@scene
async def test_a_renamed_parameter_blocks_only_an_undo_that_reads_it(shop, reads):
    read, is_undone = READS_AFTER_A_RENAME[reads]
    declare = fenced(undo=lambda undo: read(undo.args) and None, name="open_ticket")

    async def old(title: str, queue: int) -> None: ...
    async def new(subject: str, queue: int) -> None: ...

    async with Fence.open([tool := declare(old)], connection=shop.cluster.connect()) as fence:
        await shop.ask(fence, tool, "Broken", 1)
    report = await (await shop.open(declare(new))).rollback("trip")

    assert (len(report.undone), len(report.not_undone)) == (is_undone, not is_undone)
