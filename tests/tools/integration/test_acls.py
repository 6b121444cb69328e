"""Every role on a broker with TLS, users and default deny, with its own rights, and without one of them."""

import asyncio
import json
import socketserver
import ssl
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import KafkaException, Producer
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from sqlalchemy import create_engine, text
from typer.testing import CliRunner

from epochfence.agents import Fence, NotDone, fenced
from epochfence.broker import find_cluster
from epochfence.cli.main import app
from epochfence.clients import (
    Committed,
    Compensated,
    Compensator,
    Decisions,
    Escalated,
    FileJournal,
    MemoryJournal,
    NotCompensated,
    Permit,
    Planner,
    Terms,
    ToolGateway,
    connect,
)
from epochfence.clients.call_ids import mint
from epochfence.engine.process.acl_wait import run_worker
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.preflight import run_preflight
from epochfence.errors import AccessError
from epochfence.log.kafka.acls_by_role import ROLES, Acl, get_required_acls
from epochfence.log.kafka.open_transactions import TransactionInspector
from epochfence.log.kafka.options import sender_config
from epochfence.log.topics import FORWARDED_UNDOS, PUBLISHED_TOPICS, Role
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.publishing.publisher import PublisherOptions, publish_topics
from epochfence.protocol.events import Compensation, Result
from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.status import asked, ports
from tests.support.servers import secure
from tests.support.servers.cluster import Cluster, kafka_clients
from tests.support.servers.secure import PREFIX, SecureBroker
from tests.support.waiting import stays, until

pytestmark = pytest.mark.rotating(files="own servers")

LONG_MS = 60_000


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureBroker]:
    with secure.provide(tmp_path_factory.mktemp("secure")) as broker:
        yield broker


@pytest.fixture(scope="module")
def topics(broker: SecureBroker) -> SecureBroker:
    """The broker with its topics. Two rights show only where something is missing yet."""
    for right in (on("results", "CREATE"), on("schemas", "WRITE")):
        with broker.without("admin", right):
            refused = broker.verb("admin", "topics", "apply")
        assert (refused.returncode, str(right) in refused.stderr) == (2, True), refused.stderr
    applied = broker.verb("admin", "topics", "apply")
    assert applied.returncode == 0, applied.stderr
    return broker


@pytest.fixture(scope="module")
def processor(topics: SecureBroker, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningProcessor]:
    """One for the tests that need decisions. The last of them stops it."""
    with topics.processor(tmp_path_factory.mktemp("processor"), metrics_address="127.0.0.1:0") as processor:
        processor.wait_ready()
        yield processor


def on(topic: str, operation: str) -> Acl:
    return Acl("topic", PREFIX + topic, operation)


def test_only_the_owner_can_read_the_secret_files(broker: SecureBroker) -> None:
    files = [*(broker.directory / "clients").iterdir(), *(broker.directory / "secrets").iterdir()]
    assert {file.stem for file in files} >= {*ROLES, "superuser", "broker"}
    for path in [*files, broker.directory / "server.properties"]:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path
    for folder in ("clients", "secrets", "data"):
        assert stat.S_IMODE((broker.directory / folder).stat().st_mode) == 0o700, folder


async def book(run: Any) -> str:
    return f"seat {run.arguments!r}"


async def undo(run: Any) -> None:
    pass


async def stubborn(run: Any) -> None:
    raise NotCompensated


def verb(*arguments: str, stdin: str = "") -> Callable[[Settings], str]:
    """A verb that does its work, in this process: each of its own takes a second to begin. Returns what it prints."""

    def run(settings: Settings) -> str:
        variables = {
            "EPOCHFENCE_BOOTSTRAP_SERVERS": settings.bootstrap_servers,
            "EPOCHFENCE_KAFKA": json.dumps(settings.kafka),
            "EPOCHFENCE_METRICS_ADDRESS": "",
        }
        done = CliRunner().invoke(app, arguments, stdin, env=variables, catch_exceptions=False)
        assert done.exit_code == 0, f"{arguments}: {done.output}"
        return done.stdout

    return run


def a_call() -> str:
    return json.dumps({"type": "tool_call", "call_id": mint(), "tool": "book", "timeout_ms": LONG_MS})


async def clients_at_work(broker: SecureBroker, folder: Path) -> str:
    """A planner, a gateway and a compensator, each as its own user. Returns a call that waits for a person."""
    async with (
        connect(broker.settings("planner")) as mine,
        connect(broker.settings("gateway")) as gateways,
        connect(broker.settings("compensator")) as compensators,
        ToolGateway(gateways, {"book": book}, journal=FileJournal(folder / "gateway")),
        Compensator(
            compensators, {"book": undo, "slow": undo, "stuck": stubborn}, journal=MemoryJournal(), settle_ms=None
        ),
        Planner(mine, "agent") as planner,
    ):
        assert isinstance(await planner.call("book", b"7", timeout_ms=LONG_MS), Committed)
        assert isinstance(await planner.run(book, b"8", timeout_ms=LONG_MS), Committed)
        opened = await planner.open("slow", timeout_ms=LONG_MS)
        assert isinstance(opened, Permit)
        assert isinstance(await planner.resume(opened.call_id), Permit)
        await planner.timeout(opened)
        assert isinstance(await planner.settled(opened.call_id, LONG_MS), Compensated)
        stuck = await planner.open("stuck", timeout_ms=LONG_MS, terms=Terms(max_epochs=2))
        assert isinstance(stuck, Permit)
        await planner.timeout(stuck)
        assert isinstance(await planner.settled(stuck.call_id, LONG_MS), Escalated)
        return stuck.call_id


async def planner_with_a_gateway(broker: SecureBroker) -> None:
    async with (
        connect(broker.settings("planner")) as mine,
        connect(broker.settings("gateway")) as gateways,
        ToolGateway(gateways, {"seat": book}, journal=MemoryJournal()),
        Planner(mine, "agent") as planner,
    ):
        assert isinstance(await planner.call("seat", b"9", timeout_ms=LONG_MS), Committed)
    verb("send", stdin=a_call())(broker.settings("planner"))


async def agent_at_work(broker: SecureBroker) -> None:
    undone = asyncio.Event()

    async def free(undo: Any) -> None:
        undone.set()

    @fenced(undo=free, timeout=60, settle=0.1, deferred=True)
    async def seat(row: int) -> int:
        return 12 // row

    async with Fence.open([seat], connection=broker.settings("agent"), name="seats", tenant=None) as fence:
        with fence.step("trip", step=1, tool_call_id="a"):
            assert await seat(6) == 2
        with suppress(ZeroDivisionError, NotDone), fence.step("trip", step=2, tool_call_id="b"):
            await seat(0)
        await asyncio.wait_for(undone.wait(), 60)


async def view_of(broker: SecureBroker, folder: Path) -> int:
    """Decisions applied to a database by a reader that shares the work; returns how many it saw before it was told."""
    engine = create_engine(f"sqlite:///{folder}/view.db")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE seen (seq INTEGER)"))
    async with connect(broker.settings("reader")) as connection:

        def write(database: Any, found: Any) -> None:
            database.execute(text("INSERT INTO seen VALUES (1)"))

        def seen() -> int:
            with engine.begin() as database:
                return int(database.execute(text("SELECT count(*) FROM seen")).scalar_one())

        applying = asyncio.ensure_future(Decisions(connection).apply(engine, write, view="seats", shared=True))
        try:
            async with asyncio.timeout(60):
                while not seen():
                    assert not applying.done(), applying.exception()
                    await asyncio.sleep(0.05)
        finally:
            applying.cancel()
            await asyncio.wait([applying])
        return seen()


def test_a_right_that_is_taken_away_is_said_at_ready_and_work_goes_on_when_it_is_back(
    topics: SecureBroker, processor: RunningProcessor
) -> None:
    def why(port: int) -> str:
        status, said = asked(port, "/ready")
        return str(said["why"]) if status == 503 else ""

    async def call(settings: Settings) -> Any:
        async with connect(settings) as connection:
            return await Planner(connection, "agent").open("book", timeout_ms=LONG_MS)

    (port,) = ports(processor).values()
    with topics.without("processor", on("decisions", "WRITE")):
        until(lambda: str(on("decisions", "WRITE")) in why(port), "it says what is missing")
        assert asked(port, "/live")[0] == 200
        with ExitStack() as all_others:
            for right in set(get_required_acls("processor", PREFIX)) - {on("decisions", "WRITE")}:
                all_others.enter_context(topics.without("processor", right))
            until(lambda: str(on("results", "READ")) in why(port), "it says what else is missing")
    until(lambda: asked(port, "/ready")[0] == 200, "it is ready again")
    assert isinstance(asyncio.run(call(topics.settings("planner"))), Permit)


def test_a_processor_that_waits_for_a_right_keeps_no_client_of_earlier_tries(
    topics: SecureBroker, processor: RunningProcessor
) -> None:
    def tries() -> int:
        return processor.stderr.read_text("utf-8").count("waiting for a right")

    async def call() -> None:
        async with connect(topics.settings("planner")) as connection:
            await Planner(connection, "agent").open("book", timeout_ms=LONG_MS)

    asyncio.run(call())  # so the right is lost between two transactions of one producer
    before, readies = tries(), len(processor.readies())
    with topics.without("processor", slots("WRITE")):
        verb("send", stdin=a_call())(topics.settings("planner"))
        until(lambda: tries() >= before + 2, "it has tried twice", 60)
        until(lambda: len(kafka_clients(processor.pid)) <= 2, "only the checks of rights and lag have clients")
    processor.wait_ready(times=readies + 1)


def test_a_gateway_that_may_not_answer_any_more_starts_no_tool_until_it_may(
    topics: SecureBroker, processor: RunningProcessor
) -> None:
    started: list[bytes] = []
    let_go = threading.Event()

    def note(run: Any) -> str:
        started.append(run.arguments)
        assert let_go.wait(60)
        return "done"

    async def scene() -> None:
        async with (
            connect(topics.settings("planner")) as mine,
            connect(topics.settings("gateway")) as gateways,
            ToolGateway(gateways, {"note": note}, journal=MemoryJournal()),
            Planner(mine, "agent") as planner,
        ):
            first = asyncio.ensure_future(planner.call("note", b"first", timeout_ms=LONG_MS))
            await asyncio.to_thread(until, lambda: started == [b"first"], "the first tool runs")
            with topics.without("gateway", on("results", "WRITE")):
                let_go.set()
                # What the gateway was told of its right is believed for a moment.
                old = lambda: not gateways._inputs.is_write_verified(Result, within_s=2)  # noqa: E731
                await asyncio.to_thread(until, old, "it asks again")
                calling = asyncio.ensure_future(planner.call("note", b"second", timeout_ms=LONG_MS))
                await asyncio.to_thread(stays, lambda: started == [b"first"], "no tool is started", 2.0)
            assert isinstance(await first, Committed), "what was begun before is answered late, and not lost"
            assert isinstance(await calling, Committed)
            assert started == [b"first", b"second"]

    asyncio.run(scene())


def test_each_role_does_its_work_with_its_rights(
    topics: SecureBroker, processor: RunningProcessor, tmp_path: Path
) -> None:
    def good(role: str, *arguments: str, stdin: str = "") -> str:
        return verb(*arguments, stdin=stdin)(topics.settings(role))

    escalated = asyncio.run(clients_at_work(topics, tmp_path))
    assert asyncio.run(view_of(topics, tmp_path)) > 0
    with topics.without("planner", on("results", "WRITE")):
        asyncio.run(planner_with_a_gateway(topics))
    asyncio.run(agent_at_work(topics))
    good("planner", "send", stdin=a_call())
    assert "COMMIT" in good("reader", "decisions")
    assert escalated in good("operator", "table", "--status", "ESCALATED", "--json")
    good("operator", "resolve", escalated, "--no-effect")
    (note,) = json.loads(good("operator", "doctor", "--json"))["findings"]
    assert "transaction.partition.verification.enable is not known" in note["sentence"]
    good("admin", "topics", "check")
    published = topics.verb("publisher", "publish", "--decisions", "--once", "--state", str(tmp_path / "publish.db"))
    assert (published.returncode, "published 0" in published.stdout) == (0, False), published.stderr
    assert processor.stop() == 0
    good("auditor", "audit", "verify")
    good("auditor", "audit", "export", str(tmp_path / "export"))
    good("repair", "repair", "--apply")


# ---- without a right ----------------------------------------------------------------------------------------------


def client(act: Callable[[Any], Any]) -> Callable[[Settings], Any]:
    """Something that a program does over a connection."""

    def run(settings: Settings) -> None:
        async def scene() -> None:
            async with connect(settings) as connection, asyncio.timeout(30):
                await act(connection)

        asyncio.run(scene())

    return run


async def read_one(connection: Any) -> None:
    async for batch in connection.read({}):
        if batch.decisions:
            return


async def look_up_a_schema(connection: Any) -> None:
    await asyncio.to_thread(connection._schema_lookup.by_fingerprint, b"unknown!")


async def begin_a_gateway(connection: Any) -> None:
    await ToolGateway(connection, {"book": book}, journal=MemoryJournal()).run()


async def begin_a_compensator(connection: Any) -> None:
    await Compensator(connection, undo, journal=MemoryJournal(), settle_ms=None).run()


async def run_a_tool(connection: Any) -> None:
    async def never(run: Any) -> None:
        raise AssertionError("it was started, and its answer could not be written")

    await Planner(connection, "agent").run(never)


async def share_a_view(connection: Any) -> None:
    engine = create_engine("sqlite://")
    await Decisions(connection).apply(engine, lambda database, found: None, view="seats", shared=True)


async def say_it_is_undone(connection: Any) -> None:
    undone = Compensation(mint(), mint(), 2, 0, mint(), Outcome.OK, None, "an operator", connection.now_ms())
    await connection.append(undone)


async def open_a_fence(connection: Any) -> None:
    async with Fence.open([], connection=connection, name="seats"):
        pass


def begin_to_publish(settings: Settings, *, decisions: bool = True) -> None:
    with TemporaryDirectory() as folder:
        options = PublisherOptions(state_directory=Path(folder), follow=False, decisions=decisions)
        publish_topics(settings, find_cluster(settings), options, lambda: False)


def begin_to_decide(settings: Settings) -> None:
    run_preflight(settings, find_cluster(settings))


def take_over_a_slot(settings: Settings) -> None:
    metrics = Metrics(WorkerHealth("main-0", settings))
    run_worker(settings, find_cluster(settings), "main-0", print, lambda: False, metrics, is_restart=False)


def slots(operation: str) -> Acl:
    return Acl("transactional id", PREFIX, operation, prefixed=True)


def each(role: Role, *operations: str) -> list[Acl]:
    """Its rights of these operations, of any where none is named, but for those on transactional ids."""
    rights = [right for right in get_required_acls(role, PREFIX) if right.resource_type != "transactional id"]
    return [right for right in rights if not operations or right.operation in operations]


def lines(broker: SecureBroker) -> Iterator[tuple[Role, Acl, Callable[[Settings], Any]]]:
    """Each role's rights, of those that are alike one, and something that cannot be done without it."""
    yield from (
        ("admin", right, verb("topics", "check")) for right in [*each("admin", "READ"), on("results", "DESCRIBE")]
    )
    with broker.without("admin", on("results", "ALTER_CONFIGS")):  # in Kafka it includes DESCRIBE_CONFIGS
        yield "admin", on("results", "DESCRIBE_CONFIGS"), verb("topics", "check")
    broker.set_topic(PREFIX + "schemas", "max.message.bytes", "100000")
    yield "admin", on("schemas", "ALTER_CONFIGS"), verb("topics", "apply", "--fix-config")
    needed = set(each("processor")) - {on("schemas", "WRITE")}  # without it, `topics apply` writes the schemas
    yield from (("processor", right, begin_to_decide) for right in needed)
    yield "processor", slots("WRITE"), take_over_a_slot
    for role in ("planner", "gateway", "compensator", "reader"):
        yield role, on("decisions", "READ"), client(read_one)
        yield role, on("schemas", "READ"), client(look_up_a_schema)
        yield role, on("epoch-table", "DESCRIBE"), client(read_one)
    yield "planner", on("tool-calls", "WRITE"), verb("send", stdin=a_call())
    yield "planner", on("tool-calls", "READ"), client(lambda connection: connection.tool_call(0, 0))
    yield "planner", on("timeouts", "WRITE"), client(lambda connection: Planner(connection).cancel(mint()))
    yield "planner", on("results", "WRITE"), client(run_a_tool)
    yield "gateway", on("results", "WRITE"), client(begin_a_gateway)
    yield "compensator", on("compensations", "WRITE"), client(begin_a_compensator)
    yield from (("agent", right, client(open_a_fence)) for right in each("agent", "WRITE"))
    needed = [right for right in each("publisher", "READ", "DESCRIBE_CONFIGS") if FORWARDED_UNDOS not in right.name]
    yield from (("publisher", right, begin_to_publish) for right in needed if not right.prefixed)
    yield "reader", Acl("group", PREFIX + "view.", "READ", prefixed=True), client(share_a_view)
    yield from (
        ("auditor", right, verb("audit", "verify")) for right in each("auditor") if right != on("schemas", "READ")
    )
    yield from (
        ("operator", right, verb("doctor"))
        for right in each("operator", "READ", "DESCRIBE", "DESCRIBE_CONFIGS")
        if right.name.removeprefix(PREFIX) not in PUBLISHED_TOPICS and not right.prefixed
    )
    yield "operator", slots("DESCRIBE"), verb("doctor")
    yield "operator", on("timeouts", "WRITE"), verb("resolve", mint())
    yield "operator", on("compensations", "WRITE"), client(say_it_is_undone)
    yield from (("repair", right, verb("repair", "--apply")) for right in set(each("repair")) - set(each("operator")))


def test_without_any_right_something_fails_and_names_it(topics: SecureBroker) -> None:
    begin_to_publish(topics.settings("publisher"))  # Kafka reports the permissions only of a topic that exists
    wrong = []
    for role, right, act in lines(topics):
        settings = topics.settings(role)
        with topics.without(role, right):
            try:
                act(settings)
            except AccessError as error:
                if right.name not in str(error) or right.operation not in str(error):
                    wrong.append(f"{role} without {right}: {error}")
            except Exception as error:  # noqa: BLE001 - all of them are to be seen at once
                wrong.append(f"{role} without {right}: {type(error).__name__} {error}")
            else:
                wrong.append(f"{role} without {right}: nothing failed")
    assert not wrong, "\n".join(wrong)


def test_a_shard_and_its_doctor_work_with_the_printed_acls(topics: SecureBroker, tmp_path: Path) -> None:
    published = topics.verb("publisher", "publish", "--once", "--shard", "0/2", "--state", str(tmp_path / "state"))
    assert published.returncode == 0, published.stderr
    assert "nobody runs shard 1/2" in topics.verb("operator", "doctor").stdout
    with topics.without("operator", Acl("group", PREFIX + "publisher.outcomes", "DESCRIBE", prefixed=True)):
        assert "the publisher's shards were not checked" in topics.verb("operator", "doctor").stdout
    with topics.without("publisher", on(FORWARDED_UNDOS, "READ")):
        begin_to_publish(topics.settings("publisher"))  # which also tells `doctor` that there are no shards any more


def test_outcomes_need_no_acl_on_published_decisions(topics: SecureBroker) -> None:
    with topics.without("publisher", on("published-decisions", "READ")):
        begin_to_publish(topics.settings("publisher"), decisions=False)


@pytest.mark.parametrize(
    "right",
    [
        Acl("group", PREFIX + "publisher.", "READ", prefixed=True),
        Acl("transactional id", PREFIX + "publisher.outcomes", "WRITE", prefixed=True),
    ],
    ids=str,
)
def test_a_publisher_that_cannot_be_fenced_exits(topics: SecureBroker, tmp_path: Path, right: Acl) -> None:
    with topics.without("publisher", right):
        published = topics.verb("publisher", "publish", "--metrics-address", "", "--state", str(tmp_path / "state"))
    assert published.returncode == 2, published.stderr
    assert f"missing ACL for the publisher role: {str(right).rstrip('*')}" in published.stderr


def test_topics_are_checked_without_the_acls_on_published_ones(topics: SecureBroker) -> None:
    begin_to_publish(topics.settings("publisher"))
    with ExitStack() as stack:
        for operation in ("DESCRIBE", "DESCRIBE_CONFIGS", "ALTER_CONFIGS"):
            stack.enter_context(topics.without("admin", on("outcomes", operation)))
        checked = topics.verb("admin", "topics", "check")
    assert f"DESCRIBE_CONFIGS: {PREFIX}outcomes" in checked.stderr


async def open_a_call(connection: Any) -> None:
    """No processor answers, so this ends when the cluster has the call."""
    opening = asyncio.ensure_future(Planner(connection, "agent").open("book", timeout_ms=LONG_MS))
    while not connection._written:
        assert not opening.done(), opening.result()
        await asyncio.sleep(0.01)
    opening.cancel()


@pytest.mark.parametrize(
    ("role", "right", "act"),
    [
        ("planner", on("timeouts", "WRITE"), open_a_call),
        ("gateway", on("schemas", "READ"), lambda connection: asyncio.sleep(0)),
        ("agent", on("results", "READ"), open_a_fence),
    ],
)
def test_a_right_that_is_needed_only_later_is_named_at_the_start(topics, caplog, role, right, act):
    with topics.allowing(role, right._replace(operation="DESCRIBE")), topics.without(role, right):
        client(act)(topics.settings(role))
    assert caplog.text.count(str(right)) == 1


# ---- not let in ---------------------------------------------------------------------------------------------------

without_timeout = mock.patch("epochfence.log.kafka.first_connection.RESPONSE_TIMEOUT_S", 3_000)
"""The reason must come before the request times out. With this patch, a client that waits for that hangs."""
NO_USER = {"sasl_mechanism": None, "sasl_username": None, "sasl_password": None}


def certificate(folder: Path, *, valid_days: int) -> Path:
    """A file with a certificate for 127.0.0.1 that vouches for itself, and its key. Less than 0 days: it was valid."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=another")
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now + timedelta(days=min(0, valid_days) - 1))
        .not_valid_after(now + timedelta(days=valid_days))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    written = made.public_bytes(pem) + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    file = folder / f"{valid_days}.pem"
    file.write_bytes(written)
    return file


def refused(settings: Settings) -> str:
    """What `connect` says."""
    with without_timeout, pytest.raises(AccessError) as error:
        client(read_one)(settings)
    return str(error.value)


@pytest.mark.parametrize(("transactional_id", "named"), [(PREFIX + "mailer", PREFIX + "mailer"), ("foreign", "")])
def test_a_processor_may_name_the_producer_of_an_open_transaction(topics, transactional_id, named):
    config = sender_config(topics.settings("superuser"), topics.bootstrap)
    sender = Producer({**config, "transactional.id": transactional_id})
    sender.init_transactions(30)
    sender.begin_transaction()
    sender.produce(PREFIX + "results", b"aborted", b"aborted", 0)
    assert sender.flush(30) == 0
    with TransactionInspector(topics.settings("processor"), topics.bootstrap) as witness:
        oldest = witness.find_oldest_producers([(PREFIX + "results", 0), (PREFIX + "compensations", 0)])
    sender.abort_transaction(30)
    ((producer_id, name),) = oldest.values()
    assert (producer_id >= 0, name) == (True, named)


def test_a_processor_may_abort_the_transaction_of_a_peer_but_spares_one_that_is_back(topics):
    name = PREFIX + "dead-0"
    config = {**sender_config(topics.settings("processor"), topics.bootstrap), "transactional.id": name}
    dead, back = Producer(config), Producer(config)

    def write(producer):
        producer.begin_transaction()
        producer.produce(PREFIX + "epoch-table", b"aborted", b"aborted", 0)
        assert producer.flush(30) == 0

    def restart_meanwhile():
        back.init_transactions(30)
        return True

    dead.init_transactions(30)
    write(dead)
    with TransactionInspector(topics.settings("processor"), topics.bootstrap) as heir:
        heir.abort_transaction(name, restart_meanwhile)
        write(back)
        assert not heir.abort_transaction(name, lambda: False)
        assert heir.abort_transaction(name, lambda: True)
        with pytest.raises(KafkaException, match="FENCED"):
            back.commit_transaction(30)


def test_a_refused_client_is_told_why(broker: SecureBroker, tmp_path: Path) -> None:
    def said(**changes: Any) -> str:
        return refused(broker.settings("planner", **changes))

    for changes in ({"sasl_password": "wrong"}, {"sasl_username": "nobody"}):
        assert "invalid credentials" in said(**changes)
    assert "supported mechanisms: SCRAM-SHA-512" in said(sasl_mechanism="PLAIN")
    assert "self-signed certificate" in said(ssl_ca_location=str(certificate(tmp_path, valid_days=9)))
    for other in ({"security_protocol": "SSL", **NO_USER}, {"security_protocol": "PLAINTEXT", **NO_USER}):
        assert "speaks SASL_SSL with sasl.mechanism SCRAM-SHA-512, and security.protocol" in said(**other)
    assert "speaks SASL_SSL" in said(security_protocol="SASL_PLAINTEXT")


@pytest.mark.parametrize(
    ("valid_days", "host", "why"),
    [(-2, "127.0.0.1", "certificate has expired"), (9, "localhost", "certificate is not valid for 'localhost'")],
)
def test_a_wrong_certificate_is_explained(
    broker: SecureBroker, tmp_path: Path, valid_days: int, host: str, why: str
) -> None:
    own = certificate(tmp_path, valid_days=valid_days)
    speaking = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    speaking.load_cert_chain(own)

    class Handshake(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                speaking.wrap_socket(self.request, server_side=True)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handshake) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        settings = broker.settings("planner", ssl_ca_location=str(own))
        settings.bootstrap_servers = f"{host}:{server.server_address[1]}"
        assert why in refused(settings)
        server.shutdown()


def test_tls_to_a_broker_without_it(broker: SecureBroker, cluster: Cluster) -> None:
    for changes in ({}, {"security_protocol": "SSL", **NO_USER}, {"security_protocol": "SASL_PLAINTEXT"}):
        settings = broker.settings("planner", **changes)
        settings.bootstrap_servers = cluster.bootstrap_servers
        assert "speaks PLAINTEXT, and security.protocol" in refused(settings)


def test_every_verb_says_that_a_password_is_wrong(broker: SecureBroker, tmp_path: Path) -> None:
    wrong = broker.settings("superuser", sasl_password="wrong")
    verbs = [
        *(verb("topics", *options) for options in (["apply"], ["check"], ["acls", "--apply"])),
        *(verb(name) for name in ("decisions", "table", "doctor", "repair", "demo")),
        verb("send", stdin=a_call()),
        verb("resolve", "7"),
        *(
            verb("audit", *rest)
            for rest in (["verify"], ["timeline", "7"], ["report"], ["export", str(tmp_path / "e")])
        ),
        begin_to_decide,
    ]
    for act in verbs:
        with without_timeout, pytest.raises(AccessError, match="invalid credentials"):
            act(wrong)


# ---- last, because a new publisher refuses an archived log --------------------------------------------------------


def test_the_archiver_and_the_backup_do_their_work_with_their_rights(topics: SecureBroker, tmp_path: Path) -> None:
    with topics.processor(tmp_path) as processor:
        processor.wait_ready()
        asyncio.run(planner_with_a_gateway(topics))
        assert processor.stop() == 0
    settings = topics.settings("archiver")
    archiver = ClusterArchiver(settings, find_cluster(settings), tmp_path / "archive", 86_400_000)
    archiver._older_than_ms = 0  # no record is a day old
    with topics.without("archiver", on("decisions", "DELETE")), pytest.raises(AccessError, match="DELETE on the topic"):
        archiver.run(wall_clock_ms())
    verb("backup", str(tmp_path / "backup"))(topics.settings("backup"))
    archiver.run(wall_clock_ms())
    verb("backup", str(tmp_path / "backup"), "--prune")(topics.settings("backup"))
