"""One tool whose caller handles no error: careless parsing, broad declarations, read-backs, jobs and polls."""

from epochfence import agents
from tests.support.compatibility.app import HTTP_ERRORS, App, Caller, program
from tests.support.compatibility.shop import IN_DOUBT_FAULTS, READ_FAULTS, REFUSALS, WRITE_FAULTS


@program()
def one_write(app: App) -> Caller:
    return app.simple_tool()


@program(alerts_on=("answer_late", "lands_late"))
def no_undo_with_lookup(app: App) -> Caller:
    return app.simple_tool(undo=None, lookup=app.find, settle=10)


@program(raises_on=REFUSALS, alerts_on=IN_DOUBT_FAULTS)
def no_undo_with_is_refusal(app: App) -> Caller:
    return app.simple_tool(undo=None, idempotent=True, no_effect=agents.is_refusal)


@program(raises_on=REFUSALS, alerts_on=IN_DOUBT_FAULTS)
def declares_every_http_error(app: App) -> Caller:
    return app.simple_tool(undo=None, no_effect=HTTP_ERRORS)


@program(alerts_on=("connection_refused", "request_lost", "503_for_3s", "429"))
def lookup_returns_empty(app: App) -> Caller:
    return app.simple_tool(lookup=lambda call: app.shop.find(call.key) or [], settle=10)


@program(alerts_on=(*REFUSALS, "request_lost", "503_for_3s", "429"))
def undo_needs_result(app: App) -> Caller:
    async def undo(call):
        if call.result.startswith("order"):
            await app.delete(call)

    return app.simple_tool(undo=undo, lookup=app.find, settle=10)


@program(alerts_on=WRITE_FAULTS)
def unchecked_status(app: App) -> Caller:
    @app.tool(undo=None, idempotent=True)
    async def order() -> str:
        response = await app.send("POST", "/items/order", idempotent=True)
        return response.json()["id"]

    return order


@program()
def bug_after_write(app: App) -> Caller:
    @app.tool(lookup=app.find, settle=10)
    async def order() -> str:
        return (await app.request("POST", "/items/order"))["ID"]

    return order


@program()
def returns_response(app: App) -> Caller:
    @app.tool()
    async def order():
        response = await app.send("POST", "/items/order")
        response.raise_for_status()
        return response

    async def caller():
        await order()
        return "order"

    return caller


@program()
def two_writes(app: App) -> Caller:
    @app.tool(idempotent=True)
    async def order() -> str:
        await app.create("cart", idempotent=True)
        await app.create(idempotent=True)
        return "cart+order"

    return order


def reading_back(app: App, **options) -> Caller:
    @app.tool(**options)
    async def order() -> str:
        await app.create(idempotent=options.get("idempotent", False))
        return (await app.request("GET", "/items/order"))["id"]

    return order


@program(faults=READ_FAULTS)
def read_back_with_lookup(app: App) -> Caller:
    return reading_back(app, lookup=app.find, settle=10)


@program(faults=READ_FAULTS, alerts_on=("answer_late",))
def read_back_with_lagging_lookup(app: App) -> Caller:
    async def search(call):
        return await app.find(call) if app.now_s() > 2 else None

    return reading_back(app, undo=None, lookup=search, settle=10)


@program(faults=READ_FAULTS)
def read_back_idempotent(app: App) -> Caller:
    return reading_back(app, idempotent=True)


@program(faults=READ_FAULTS, raises_on=("422", "read_404"), alerts_on=(*IN_DOUBT_FAULTS, "read_429", "read_timeout"))
def read_before_write(app: App) -> Caller:
    @app.tool(undo=None, no_effect=agents.is_refusal)
    async def order() -> str:
        await app.request("GET", "/prices/order")
        return await app.create()

    return order


@program()
def job_accepted(app: App) -> Caller:
    @app.tool(settle=10)
    async def order() -> str:
        return (await app.request("POST", "/jobs/order"))["id"]

    return order


def polling(app: App, **options) -> Caller:
    @app.tool(settle=10, **options)
    async def order() -> str:
        job = await app.request("POST", "/jobs/order")
        for _ in range(5):
            if (await app.request("GET", "/jobs/order"))["done"]:
                return job["id"]
            await app.sleep(3)
        raise TimeoutError("the job has not ended")

    return order


@program(faults=READ_FAULTS)
def job_polled_with_lookup(app: App) -> Caller:
    return polling(app, lookup=app.find)


@program(faults=READ_FAULTS, raises_on=REFUSALS)
def job_polled_with_is_refusal(app: App) -> Caller:
    return polling(app, no_effect=agents.is_refusal)
