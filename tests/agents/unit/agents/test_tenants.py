"""One agent serves Acme and Birch, whose orders, pages and chats have equal names."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar

import pytest
from fastmcp import Client, FastMCP

from epochfence.agents import (
    Fence,
    KeyConflictError,
    NotDone,
    carry,
    fenced,
    fenced_create,
    fenced_idempotent,
    fenced_overwrite,
    this_call,
)
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.agents.fastmcp import FenceMiddleware
from epochfence.agents.recall import recall_tool
from epochfence.conventions.arguments import add_tenant, parse_tenant
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence, probe_blocking, unfenced
from tests.support.logs.shop import scene

customer = ContextVar("customer")
account = ContextVar("account", default="nobody")


@contextmanager
def signed_in(tenant):
    token = customer.set(tenant)
    try:
        yield
    finally:
        customer.reset(token)


class Backend:
    def __init__(self):
        self.payments = []
        self.pages = {}
        self.tickets = {}

    def pay(self, **options):
        @fenced_idempotent(key="order", **options)
        async def pay(order: int) -> str:
            self.payments.append((this_call().tenant, this_call().uuid))
            return f"receipt of {this_call().tenant}"

        return pay

    def write_page(self, **options):
        async def read(args):
            return self.pages.get((this_call().tenant, args["name"]))

        async def restore(undo):
            self.pages[undo.tenant, undo.args["name"]] = undo.before

        @fenced_overwrite(**{"resource": lambda args: args["name"], "before": read, "undo": restore} | options)
        async def write_page(name: str, text: str) -> None:
            self.pages[this_call().tenant, name] = text

        return write_page

    def open_ticket(self, **options):
        async def delete(undo):
            self.tickets.pop((undo.tenant, undo.uuid), None)

        @fenced_create(**{"undo": delete} | options)
        async def open_ticket(title: str) -> None:
            self.tickets[this_call().tenant, this_call().uuid] = title
            if title == "lost":
                raise ConnectionResetError

        return open_ticket

    @property
    def payers(self):
        return [tenant for tenant, _ in self.payments]


@pytest.fixture
def backend():
    return Backend()


async def ask(shop, fence, tenant, tool, *args, **where):
    with signed_in(tenant):
        return await shop.ask(fence, tool, *args, **{"conversation": f"{tenant}/chat"} | where)


# ---- options --------------------------------------------------------------------------------------------------------


async def async_tenant():
    return "acme"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, r"pay has a key.*tenant=None.*tenant=FUNCTION"),
        ({"tenant": "acme"}, "must be a function or None"),
        ({"tenant": customer}, "must be a function or None"),
        ({"tenant": async_tenant}, "plain function without arguments"),
        ({"tenant": lambda request: "acme"}, "plain function without arguments"),
        ({"tenant": None, "former_tenant": "acme"}, "only for a fence with tenants"),
        ({"tenant": customer.get, "former_tenant": ""}, "former_tenant= must be"),
        ({"tenant": customer.get, "former_tenant": lambda: "acme"}, "former_tenant= must be"),
    ],
)
def test_a_fence_refuses_options_that_leave_the_tenant_open(backend, options, message):
    with pytest.raises(UsageError, match=message):
        MemoryFence.start([backend.pay()], **options)


def test_a_tool_that_could_reach_other_data_must_say_whether_it_is_shared(backend):
    for tool in (backend.write_page(), backend.open_ticket(resource=lambda args: "board")):
        with pytest.raises(UsageError, match="needs shared="):
            MemoryFence.start([tool], tenant=customer.get)
    with pytest.raises(UsageError, match="write shared=True or shared=False"):
        backend.pay(shared="no")
    MemoryFence.start([backend.pay(), backend.open_ticket()], tenant=customer.get).close()


@pytest.mark.parametrize("value", [None, "", " ", 7, "x" * 257, "\ud800", "a\0b", LookupError()])
@scene
async def test_a_call_without_a_tenant_is_refused(shop, backend, value):
    def find_tenant():
        if isinstance(value, Exception):
            raise value
        return value

    pay = backend.pay()
    await shop.open(pay, tenant=find_tenant)
    with pytest.raises(UsageError, match="nothing was done"):
        await pay(7)
    assert backend.payments == []


@pytest.mark.parametrize("name", ['a"b\\', "a/b", "Müller 株式会社", "<b>\n", "\x01" * 256])
def test_any_name_comes_back_from_the_arguments(name):
    assert parse_tenant(add_tenant(b'{"order":7}', name)) == name


@pytest.mark.parametrize("arguments", [None, b"\xff", b'{"a":{"@tenant":"x"}}', b'{"@tenant":7}', b'{"@tenant":"\\u"}'])
def test_other_arguments_have_no_tenant(arguments):
    assert parse_tenant(arguments) is None


# ---- keys -----------------------------------------------------------------------------------------------------------


@scene
async def test_each_tenant_pays_its_own_order_once(shop, backend):
    pay = backend.pay()
    fence = await shop.open(pay, tenant=customer.get)
    tenants = ["acme", "birch", "acme/pay", "Acme"]
    assert [await ask(shop, fence, one, pay, 7) for one in tenants * 2] == [f"receipt of {one}" for one in tenants * 2]
    assert backend.payers == tenants
    assert len({uuid for _, uuid in backend.payments}) == len(tenants)


@scene
async def test_a_shared_key_tells_other_tenants_only_that_it_is_taken(shop, backend):
    redeem = backend.pay(shared=True)
    fence = await shop.open(redeem, tenant=customer.get)
    asks = {tenant: ask(shop, fence, tenant, redeem, 7) for tenant in ("acme", "birch")}
    results = dict(zip(asks, await asyncio.gather(*asks.values(), return_exceptions=True), strict=True))
    [winner] = backend.payers
    assert results.pop(winner) == f"receipt of {winner}"
    [(loser, refusal)] = results.items()
    assert isinstance(refusal, KeyConflictError)
    assert ("key is taken" in str(refusal), winner in repr(vars(refusal))) == (True, False)
    with signed_in(loser):
        assert await fence.calls_of(f"{loser}/chat") == []


@scene
async def test_a_shared_key_that_was_undone_serves_the_next_tenant(shop, backend):
    ticket = backend.open_ticket(key="title", shared=True)
    fence = await shop.open(ticket, tenant=customer.get)
    await ask(shop, fence, "acme", ticket, "seat 1")
    with signed_in("acme"):
        await fence.rollback("acme/chat")
    await ask(shop, fence, "birch", ticket, "seat 1")
    assert [tenant for tenant, _ in backend.tickets] == ["birch"]


@scene
async def test_the_undo_of_a_failed_call_does_not_reach_the_next_tenants_run(shop):
    holders = []

    @fenced_create(undo=lambda undo: holders.clear(), key="code", shared=True, no_effect=PermissionError)
    async def redeem(code: str) -> None:
        if this_call().tenant == "acme":
            raise PermissionError
        holders.append(this_call().tenant)

    fence = await shop.open(redeem, tenant=customer.get)
    with pytest.raises(PermissionError):
        await ask(shop, fence, "acme", redeem, "WELCOME")
    await ask(shop, fence, "birch", redeem, "WELCOME")
    with signed_in("acme"):
        (failed,) = await fence.calls_of("acme/chat")
        await fence.rollback("acme/chat")
        with pytest.raises(UsageError, match="another tenant's"):
            await fence.undo(failed.call_id)
    assert holders == ["birch"]


@scene(retention_ms=3_600_000)
async def test_only_its_own_tenant_can_free_an_expired_key(shop, backend):
    pay = backend.pay()
    fence = await shop.open(pay, tenant=customer.get)
    await ask(shop, fence, "acme", pay, 7)
    await shop.pass_hours(3)
    with pytest.raises(KeyConflictError) as refusal:
        await ask(shop, fence, "acme", pay, 7)
    with signed_in("birch"), pytest.raises(UsageError, match="remembers no key"):
        await fence.free_key(refusal.value.call_id)
    with signed_in("acme"):
        await fence.free_key(refusal.value.call_id)
    assert await ask(shop, fence, "acme", pay, 7) == "receipt of acme"


@scene
async def test_an_id_that_an_adapter_reuses_across_tenants_is_refused(shop, backend):
    ticket = backend.open_ticket()
    fence = await shop.open(ticket, tenant=customer.get)
    identity = CallIdentity("server", "1", "a")
    call = ModelCall(lambda: identity, "open_ticket", tool=fence.tool_of(ticket), conversation=lambda: None)
    with signed_in("acme"):
        await fence.around(call, lambda: ticket("Help"))
    with signed_in("birch"), pytest.raises(UsageError, match="another tenant's"):
        await fence.around(call, lambda: ticket("Help"))
    assert len(backend.tickets) == 1


@scene
async def test_the_clients_of_an_mcp_server_may_choose_equal_idempotency_keys(shop, backend):
    ticket = backend.open_ticket()
    fence = await shop.open(ticket, tenant=customer.get)
    for tenant in ("acme", "birch", "acme"):
        with signed_in(tenant):
            async with Client(FastMCP("desk", tools=[ticket], middleware=[FenceMiddleware(fence)])) as client:
                await client.call_tool("open_ticket", {"title": "Help"}, meta={"idempotency-key": "1"})
    assert [tenant for tenant, _ in backend.tickets] == ["acme", "birch"]


@scene
async def test_no_argument_can_name_another_tenant(shop):
    @fenced_idempotent(key=lambda args: args["order"])
    async def pay(order: str, **options: str) -> str:
        return this_call().tenant

    fence = await shop.open(pay, tenant=customer.get, former_tenant="birch")
    assert await ask(shop, fence, "acme", pay, "7") == "acme"
    for order in ("~tenant/acme/pay/7", "../~tenant/acme/pay/7", "7"):
        assert await ask(shop, fence, "birch", pay, order, **{"@tenant": "acme"}) == "birch"
    with signed_in("acme"), pytest.raises(UsageError, match="another tenant's"):
        await fence.undo("key/pay/7")


# ---- conversations --------------------------------------------------------------------------------------------------


@scene(retention_ms=3_600_000)
async def test_a_conversation_keeps_its_owner_exactly_as_long_as_its_calls(shop, backend):
    ticket = backend.open_ticket()
    fence = await shop.open(ticket, tenant=customer.get)
    for month in range(3):
        await ask(shop, fence, "acme", ticket, f"month {month}", conversation="1")
        await shop.pass_hours(24 * 29)
        with pytest.raises(UsageError, match="another tenant has a conversation"):
            await ask(shop, fence, "birch", ticket, "Help", conversation="1")
    await shop.pass_hours(24 * 3)
    await ask(shop, fence, "birch", ticket, "Help", conversation="1")
    with signed_in("birch"):
        assert [call.arguments for call in await fence.calls_of("1")] == [{"title": "Help"}]
    with signed_in("acme"), pytest.raises(UsageError, match="another tenant has a conversation"):
        await fence.calls_of("1")


@scene
async def test_of_two_tenants_that_begin_one_conversation_at_once_one_gets_it(shop, backend):
    tools = [backend.open_ticket(), backend.open_ticket()]
    fences = [await shop.open(tool, tenant=customer.get) for tool in tools]
    asks = (ask(shop, *one, "Help", conversation="1") for one in zip(fences, ("acme", "birch"), tools, strict=True))
    results = await asyncio.gather(*asks, return_exceptions=True)
    assert (sum(isinstance(result, UsageError) for result in results), len(backend.tickets)) == (1, 1)


@scene
async def test_recall_refuses_another_tenants_conversation(shop, backend):
    pay = backend.pay()
    fence = await shop.open(pay, tenant=customer.get)
    await ask(shop, fence, "acme", pay, 7)
    with pytest.raises(UsageError, match="another tenant has a conversation"):
        await ask(shop, fence, "birch", recall_tool(fence), "3f9a21c0", conversation="acme/chat")


@scene
async def test_a_transaction_stays_with_its_tenant(shop, backend):
    pay = backend.pay()
    fence = await shop.open(pay, tenant=customer.get)

    async def bill_everybody():
        async with fence.transaction("billing"):
            for tenant in ("acme", "birch"):
                with signed_in(tenant):
                    await pay(7)

    with signed_in("acme"), pytest.raises(UsageError, match="names another tenant"):
        await bill_everybody()
    assert backend.payers == ["acme"]


def test_carry_takes_the_tenant_into_a_thread():
    @fenced_idempotent(key="order")
    def pay(order: int) -> str:
        return this_call().tenant

    def pay_as_birch(order):
        with signed_in("birch"):
            return pay(order)

    with (
        MemoryFence.start([pay], tenant=customer.get) as fence,
        ThreadPoolExecutor() as pool,
        signed_in("acme"),
        fence.step("chat", step=1, tool_call_id="a"),
    ):
        assert pool.submit(carry(pay), 7).result() == "acme"
        with pytest.raises(UsageError, match="names another tenant"):
            pool.submit(carry(pay_as_birch), 8).result()


# ---- undos ----------------------------------------------------------------------------------------------------------


@scene
async def test_another_process_rolls_back_and_rechecks_each_tenants_page(shop, backend):
    backend.pages = {("acme", "home"): "old a", ("birch", "home"): "old b"}
    write_page = backend.write_page(shared=False)
    fence, crash = await shop.mortal(write_page, tenant=customer.get)
    for tenant in ("acme", "birch"):
        await ask(shop, fence, tenant, write_page, "home", "new")
    crash()
    backend.pages["birch", "home"] = "a person's edit"

    other = await shop.open(backend.write_page(shared=False), tenant=customer.get)
    for tenant in ("acme", "birch"):
        with signed_in(tenant):
            await other.rollback(f"{tenant}/chat")
    assert backend.pages == {("acme", "home"): "old a", ("birch", "home"): "a person's edit"}


@scene
async def test_an_undo_a_lookup_and_an_alert_see_no_context_variable(shop, backend):
    seen = {}

    def watch(name, error=None):
        async def callback(subject):
            seen[name] = account.get(), subject.tenant
            if error is not None:
                raise error

        return callback

    account.set("whoever has started the fence")
    ticket = backend.open_ticket(undo=watch("undo", KeyError()), lookup=watch("lookup"), settle=1)
    fence = await shop.open(ticket, tenant=customer.get, on_attention=watch("alert"))
    assert isinstance(await ask(shop, fence, "acme", ticket, "lost"), NotDone)
    await asyncio.sleep(3600)
    assert seen == dict.fromkeys(["undo", "lookup", "alert"], ("nobody", "acme"))


@scene
async def test_a_fenced_call_in_an_undo_is_that_tenants(shop, backend):
    refund = backend.pay()

    async def undo(_):
        await refund(7)

    ticket = backend.open_ticket(undo=undo)
    fence = await shop.open(ticket, refund, tenant=lambda: customer.get("public"))
    for tenant in ("acme", "birch"):
        await ask(shop, fence, tenant, ticket, "lost")
    await asyncio.sleep(600)
    assert sorted(backend.payers) == ["acme", "birch"]


@scene
async def test_a_before_that_reads_a_default_is_not_written_back(shop, backend):
    backend.pages = {("acme", "home"): "old"}

    async def read(args):
        return backend.pages.get((account.get(), args["name"]))

    write_page = backend.write_page(shared=False, before=read)
    fence = await shop.open(write_page, tenant=customer.get)
    account.set("acme")
    await ask(shop, fence, "acme", write_page, "home", "new")
    with signed_in("acme"):
        report = await fence.rollback("acme/chat")
    assert "reads a context variable" in report.not_undone[0].reason
    assert backend.pages == {("acme", "home"): "new"}


# ---- one tenant's hanging calls -------------------------------------------------------------------------------------


def test_hanging_calls_and_undos_leave_threads_and_slots_to_other_tenants(monkeypatch):
    monkeypatch.setattr("epochfence.system.threads.MAX_THREADS_PER_TOOL", 4)
    monkeypatch.setattr("epochfence.calls.undoing.compensation._MAX_CONCURRENT_UNDOS_PER_TOOL", 4)
    hangs, backend_is_back = threading.Semaphore(0), threading.Event()

    def reach_backend(tenant):
        if tenant == "acme":
            hangs.release()
            backend_is_back.wait()

    @fenced(undo=lambda undo: reach_backend(undo.tenant), shared=False, timeout=600)
    def book(seat: int, is_slow: bool) -> None:
        if is_slow:
            reach_backend(this_call().tenant)

    def book_and_regret(tenant, seat, is_slow):
        with signed_in(tenant), fence.step(f"{tenant}/{seat}", step=1, tool_call_id="a"):
            book(seat, is_slow)
            return fence.rollback_blocking(f"{tenant}/{seat}")

    with MemoryFence.start([book], tenant=customer.get) as fence, ThreadPoolExecutor(20) as pool:
        try:
            for first_seat, is_slow in ((0, False), (8, True)):
                for seat in range(first_seat, first_seat + 8):
                    pool.submit(book_and_regret, "acme", seat, is_slow)
                assert [hangs.acquire(timeout=60) for _ in range(2)] == [True, True]
            assert pool.submit(book_and_regret, "birch", 1, True).result(timeout=60).undone
            assert not hangs.acquire(blocking=False)
        finally:
            backend_is_back.set()


# ---- a log that had no tenants --------------------------------------------------------------------------------------


async def pay_without_tenants(shop, backend):
    pay = backend.pay()
    async with Fence.open([pay], connection=shop.cluster.connect(), tenant=None) as fence:
        await shop.ask(fence, pay, 7, conversation="acme/chat")


def by_conversation(chat):
    return chat.partition("/")[0]


@pytest.mark.parametrize("former", ["acme", by_conversation])
@scene
async def test_a_former_payment_stays_its_owners(shop, backend, former):
    await pay_without_tenants(shop, backend)
    pay = backend.pay()
    fence = await shop.open(pay, tenant=customer.get, former_tenant=former)
    assert [await ask(shop, fence, one, pay, 7) for one in ("birch", "acme")] == ["receipt of birch", "receipt of None"]
    assert backend.payers == [None, "birch"]


@scene
async def test_an_unknown_owner_blocks_the_key_and_the_conversation_until_it_is_named(shop, backend):
    await pay_without_tenants(shop, backend)
    pay = backend.pay(share_result=True)
    async with Fence.open([pay], connection=shop.cluster.connect(), tenant=customer.get) as fence:
        with pytest.raises(UsageError, match="add former_tenant="):
            await ask(shop, fence, "acme", pay, 8)
        with pytest.raises(KeyConflictError, match="key is taken"):
            await ask(shop, fence, "acme", pay, 7, conversation="new")
        await ask(shop, fence, "acme", pay, 8, conversation="new")

    fence = await shop.open(pay, tenant=customer.get, former_tenant="acme")
    assert [await ask(shop, fence, "acme", pay, order) for order in (7, 8)] == ["receipt of None", "receipt of acme"]
    assert backend.payers == [None, "acme"]


@pytest.mark.parametrize("former", ["acme", by_conversation])
@scene
async def test_agents_share_a_tenants_locks_whoever_had_former_calls(shop, backend, former):
    backend.pages["acme", "home"] = "old"
    first, second = backend.write_page(shared=False), backend.write_page(shared=False)
    support = await shop.open(first, name="support", tenant=customer.get, former_tenant=former)
    billing = await shop.open(second, name="billing", tenant=customer.get)
    await ask(shop, support, "acme", first, "home", "new")
    await ask(shop, billing, "acme", second, "home", "new", conversation="acme/other")
    with signed_in("acme"):
        report = await support.rollback("acme/chat")
    assert (backend.pages["acme", "home"], len(report.not_undone)) == ("new", 1)


@pytest.mark.parametrize("former", ["acme", by_conversation])
@scene
async def test_a_former_overwrite_is_escalated_because_later_writes_have_other_locks(shop, backend, former):
    async def read(_):
        return backend.pages[None, "home"]

    async def restore(undo):
        backend.pages[None, "home"] = undo.before

    backend.pages[None, "home"] = "old"
    write_page = backend.write_page(shared=False, before=read, undo=restore)
    async with Fence.open([write_page], connection=shop.cluster.connect()) as fence:
        await shop.ask(fence, write_page, "home", "new", conversation="acme/chat")
    fence = await shop.open(write_page, tenant=customer.get, former_tenant=former)
    with signed_in("acme"):
        report = await fence.rollback("acme/chat")
    assert (backend.pages[None, "home"], len(report.not_undone)) == ("new", 1)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ({}, {"tenant": None}, "has tenants in the log"),
        ({"former_tenant": "acme"}, {}, "former_tenant='acme'"),
        ({"former_tenant": "acme"}, {"former_tenant": "birch"}, "former_tenant='acme'"),
        ({"former_tenant": "acme"}, {"former_tenant": by_conversation}, "former_tenant='acme'"),
        ({"former_tenant": by_conversation}, {"former_tenant": "acme"}, "former_tenant=FUNCTION"),
    ],
)
@scene(retention_ms=3_600_000)
async def test_a_fence_that_disagrees_with_the_log_is_refused(shop, backend, first, second, message):
    async with Fence.open([backend.pay()], connection=shop.cluster.connect(), tenant=customer.get, **first):
        pass
    await shop.pass_hours(24 * 500)
    with pytest.raises(UsageError, match=message):
        await shop.open(backend.pay(), **{"tenant": customer.get} | second)
    await shop.open(backend.pay(), name="another agent", **{"tenant": customer.get} | second)


@scene
async def test_a_fence_that_opens_in_an_outage_is_refused_at_its_first_call(shop, backend):
    await shop.open(backend.pay(), tenant=customer.get)
    shop.cluster.stop_processor()
    pay = backend.pay()
    await shop.open(pay, tenant=None)
    shop.cluster.start_processor()
    with pytest.raises(UsageError, match="has tenants in the log"):
        await pay(7)
    assert backend.payments == []


@pytest.mark.parametrize("name", [None, "shop"])
@pytest.mark.parametrize("former", [None, by_conversation])
@scene
async def test_a_running_fence_without_tenants_does_not_pay_a_tenants_order_again(shop, backend, name, former):
    old_pay, pay = backend.pay(), backend.pay()
    old = await shop.open(old_pay, name=name, tenant=None)
    await shop.ask(old, old_pay, 1, conversation="acme/earlier")
    fence = await shop.open(pay, name=name, tenant=customer.get, former_tenant=former)
    await ask(shop, fence, "acme", pay, 7)
    await old._bridge.runtime.recovery.wait_until_current()  # it has read the declaration
    with pytest.raises(UsageError, match="has tenants in the log"):
        await shop.ask(old, old_pay, 7, conversation="acme/retry")
    assert backend.payers == [None, "acme"]


@scene
async def test_a_running_fence_without_tenants_neither_lists_nor_undoes_a_tenants_calls(shop, backend):
    old = await shop.open(backend.open_ticket(), tenant=None)
    open_ticket = backend.open_ticket()
    fence = await shop.open(open_ticket, tenant=customer.get)
    await ask(shop, fence, "acme", open_ticket, "secret")
    with signed_in("acme"):
        [call] = await fence.calls_of("acme/chat")
    await old._bridge.runtime.recovery.wait_until_current()  # it has read the declaration
    for request, name in [(old.calls_of, "acme/chat"), (old.rollback, "acme/chat"), (old.undo, call.call_id)]:
        with pytest.raises(UsageError, match="has tenants in the log"):
            await request(name)
    assert list(backend.tickets.values()) == ["secret"]


@scene
async def test_a_running_fence_is_not_refused_for_another_agents_tenants_or_another_replica(shop, backend):
    pay = backend.pay()
    fence = await shop.open(pay, name="shop", tenant=None)
    await shop.open(backend.pay(), name="shop", tenant=None)
    await shop.open(backend.pay(), name="shop/eu", tenant=customer.get)
    assert await shop.ask(fence, pay, 7) == "receipt of None"


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_a_fence_that_is_refused_meanwhile_still_takes_back_a_cancelled_call(shop, in_doubt):
    add = shop.tool(in_doubt=in_doubt, idempotent=True, shared=False)
    old = await shop.open(add, tenant=None)
    async with old.transaction("trip", timeout=60):
        call = asyncio.create_task(add("seat", takes=2))
        await asyncio.sleep(1)
        await shop.open(tenant=customer.get, former_tenant="acme")
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    await asyncio.sleep(60)
    assert (shop.started, shop.changed) == (["seat"], {})


@scene
async def test_a_log_without_former_calls_is_not_asked_for_them(shop, backend):
    pays = {tenant: backend.pay() for tenant in (None, customer.get)}
    costs = []
    for name, (tenant, pay) in zip("ab", pays.items(), strict=True):
        fence = await shop.open(pay, name=name, tenant=tenant)
        await ask(shop, fence, "acme", pay, 1)
        before = len(shop.cluster.decisions())
        await ask(shop, fence, "acme", pay, 2)
        costs.append(len(shop.cluster.decisions()) - before)
    assert costs[0] == costs[1]


# ---- testing a tool -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("account_of", "is_ok"), [(lambda undo: undo.tenant, True), (lambda undo: "acme", False)])
def test_the_probe_fails_an_undo_that_ignores_its_tenant(backend, account_of, is_ok):
    def delete(undo):
        backend.tickets.pop((account_of(undo), undo.uuid), None)

    report = probe_blocking(
        backend.open_ticket(undo=delete, settle=0),
        {"title": "Test"},
        observe=lambda: backend.tickets,
        network=False,
        tenant="acme",
        other_tenant="birch",
    )
    assert (report.ok, report.failed) == (is_ok, [] if is_ok else ["tenants-stay-apart"]), report


def probe_two_tenants(tool, state):
    report = probe_blocking(tool, {"name": "a"}, observe=lambda: state, network=False, tenant="acme", other_tenant="b")
    return report.failed


@pytest.mark.parametrize("is_per_tenant", [True, False])
def test_the_probe_fails_a_tool_without_an_undo_that_ignores_its_tenant(is_per_tenant):
    paid = set()

    @fenced_idempotent(key="name", settle=0)
    def pay(name):
        paid.add((this_call().tenant if is_per_tenant else None, name))

    assert probe_two_tenants(pay, paid) == ([] if is_per_tenant else ["tenants-stay-apart"])


@pytest.mark.parametrize("is_per_tenant", [True, False])
def test_the_probe_fails_shared_data_that_is_declared_private(is_per_tenant):
    holders = {}

    def row(tenant, name):
        return f"{tenant}/{name}" if is_per_tenant else name

    def read(args):
        return holders.get(row(this_call().tenant, args["name"]))

    def restore(undo):
        holders.pop(row(undo.tenant, undo.args["name"]), None)
        if undo.before is not None:
            holders[row(undo.tenant, undo.args["name"])] = undo.before

    @fenced_overwrite(resource=lambda args: args["name"], before=read, undo=restore, shared=False, settle=0)
    def book(name):
        holders[row(this_call().tenant, name)] = this_call().tenant

    assert probe_two_tenants(book, holders) == ([] if is_per_tenant else ["tenants-stay-apart"])


def test_unfenced_names_a_tenant(backend):
    with unfenced(tenant="acme"):
        assert asyncio.run(backend.pay()(7)) == "receipt of acme"
