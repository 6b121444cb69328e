"""Each recipe with its server. The recipe talks to the proxy, and the test reads the server directly."""

import email
import os
import runpy
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from tests.support.processes.verbs import ROOT
from tests.support.recipes.http_apis import ShippingApi, StripeMock
from tests.support.recipes.network import FaultyProxy, serving
from tests.support.servers.ports import free_port

RECIPES = ROOT / "examples" / "recipes"


@dataclass
class Backend:
    """`arguments(n)` asks for effect number n, and `effects()` lists those in force. `refusals` spoil the arguments."""

    tool: Callable
    proxy: FaultyProxy
    arguments: Callable
    refusals: list
    effects: Callable
    reset: Callable
    server: object = None


@contextmanager
def _recipe(name, server_port, marker, **variables):
    """Yields the recipe's names and its proxy. `{}` in a variable stands for the address of the proxy."""
    with serving(FaultyProxy(server_port, marker)) as proxy:
        environment = {key: value for key, value in os.environ.items() if not key.startswith(("AWS_", "PG"))}
        environment |= {key: value.format(f"127.0.0.1:{proxy.port}") for key, value in variables.items()}
        with patch.dict(os.environ, environment, clear=True, no_proxy="127.0.0.1"):
            yield runpy.run_path(str(RECIPES / f"{name}.py")), proxy


@contextmanager
def rest_api():
    with (
        serving(ShippingApi()) as api,
        _recipe("rest_api", api.server_port, b"POST /", SHIPPING_URL="http://{}") as (recipe, proxy),
    ):
        yield Backend(
            recipe["ship"],
            proxy,
            arguments=lambda number: {"order": number, "kilos": 2},
            refusals=[{"kilos": 0}],
            effects=lambda: [shipment["order"] for shipment in api.shipments.values()],
            reset=api.reset,
        )


@contextmanager
def stripe_payment():
    variables = {"STRIPE_API_KEY": "sk_test_dummy", "STRIPE_API_BASE": "http://{}"}
    with (
        patch("stripe.enable_telemetry", False),
        serving(StripeMock()) as api,
        _recipe("stripe_payment", api.server_port, b"POST /", **variables) as (recipe, proxy),
    ):
        yield Backend(
            recipe["charge"],
            proxy,
            arguments=lambda number: {"customer": f"cus_{number % 3}", "card": "pm_card_visa", "cents": number * 100},
            refusals=[{"card": api.DECLINED_CARD}, {"cents": 0}],
            effects=lambda: [cents // 100 for cents in api.paid()],
            reset=api.reset,
            server=api,
        )


@contextmanager
def _postgres(tool, marker, booked_seats):
    from tests.support.servers.postgres import provide

    url = "postgresql://tester@{}/postgres?sslmode=disable&gssencmode=disable"
    with (
        provide() as server,
        server.connect(autocommit=True) as database,
        _recipe("postgres_rows", server.port, marker, DATABASE_URL=url) as (recipe, proxy),
    ):

        def reset():
            database.execute("TRUNCATE bookings")
            rows = "SELECT unnest(%s::integer[]), 'earlier', gen_random_uuid()"
            database.execute(f"INSERT INTO bookings {rows}", [booked_seats])

        def effects():
            return [
                seat for (seat,) in database.execute("SELECT seat FROM bookings WHERE guest <> 'earlier' ORDER BY 1")
            ]

        database.execute(recipe["SCHEMA"])
        yield Backend(
            recipe[tool],
            proxy,
            arguments=lambda number: {"seat": number, "guest": f"guest-{number}"},
            refusals=[{"guest": ""}, {"seat": 999}],
            effects=effects,
            reset=reset,
        )


def postgres_insert():
    return _postgres("book", b"INSERT INTO", [999])


def postgres_update():
    return _postgres("transfer", b"UPDATE bookings", list(range(20, 200)))


class _Mailbox:
    def __init__(self):
        self.orders = []

    async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802 - a hook of aiosmtpd
        if address.startswith("unknown@"):
            return "550 5.1.1 No such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):  # noqa: N802
        if envelope.rcpt_tos[0].startswith("filtered@"):
            return "554 5.7.1 Rejected by policy"
        self.orders.append(int(email.message_from_bytes(envelope.content)["Subject"].split()[-1]))
        return "250 OK"


@contextmanager
def smtp_mail():
    from aiosmtpd.controller import Controller

    mailbox = _Mailbox()
    server = Controller(mailbox, "127.0.0.1", free_port(), server_hostname="localhost", ready_timeout=30)
    server.start()
    try:
        with _recipe("smtp_mail", server.port, b"Message-ID:", SMTP_RELAY="{}") as (recipe, proxy):
            yield Backend(
                recipe["send_ticket"],
                proxy,
                arguments=lambda number: {"order": number, "to": "guest@example.com"},
                refusals=[{"to": "filtered@example.com"}, {"to": "unknown@example.com"}],
                effects=mailbox.orders.copy,
                reset=mailbox.orders.clear,
            )
    finally:
        server.stop()


AWS_VARIABLES = {
    "AWS_ENDPOINT_URL": "http://{}",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}


@contextmanager
def dynamodb_write():
    import boto3
    from moto.server import create_backend_app
    from werkzeug.serving import make_server

    port = free_port()
    with (
        patch("boto3.DEFAULT_SESSION", None),
        _recipe("dynamodb_write", port, b".PutItem", **AWS_VARIABLES) as (recipe, proxy),
        serving(make_server("127.0.0.1", port, create_backend_app("dynamodb"), threaded=True)),
    ):
        table = boto3.resource("dynamodb", endpoint_url=f"http://127.0.0.1:{port}").create_table(
            TableName="reservations",
            KeySchema=[{"AttributeName": "room", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "room", "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
        )

        def effects():
            rooms = [item["room"] for item in table.scan()["Items"]]
            rooms.remove("taken")  # raises if an undo has deleted it
            return sorted(map(int, rooms))

        def reset():
            table.put_item(Item={"room": "taken", "made_by": "another call"})
            for room in effects():
                table.delete_item(Key={"room": str(room)})

        yield Backend(
            recipe["reserve"],
            proxy,
            arguments=lambda number: {"room": str(number), "guest": f"guest-{number}"},
            refusals=[{"room": "taken"}, {"room": ""}],
            effects=effects,
            reset=reset,
        )
        table.delete()


BACKENDS = [rest_api, stripe_payment, postgres_insert, postgres_update, smtp_mail, dynamodb_write]
