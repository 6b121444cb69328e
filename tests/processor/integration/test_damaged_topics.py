"""A damaged topic never opens or commits a call twice, and loses no pending undo.

Each cell builds a small history, damages one topic, restarts the processor, and repeats the old calls. If the processor
refuses to start, the test does what the error says. The JUnit report has the remedies as the property `ending`.
"""

import re
import time
from contextlib import closing

import pytest

from epochfence.agents import Fence, fenced
from epochfence.clients import MemoryJournal, blocking
from epochfence.clients.reading.epoch_table import read_table
from epochfence.engine.process.preflight import run_preflight
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.interface import Span
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.log.kafka.reader import CommittedReader
from epochfence.log.topics import CALL_TOPICS, INPUT_TOPICS
from epochfence.operations.consumer_group_lag import has_members
from epochfence.operations.diagnostics import waiting_calls
from epochfence.protocol.ledgers import APPEND, build_ledger_request, parse_ledger_response
from epochfence.protocol.vocabulary import Reason, Status, Verdict
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.releases.earlier_version import VERSION_0_8_0, EarlierProcessor, unpack_commit
from tests.support.logs import builders
from tests.support.logs.written_log import where
from tests.support.processes.verbs import run_verb
from tests.support.programs.compared_processor import logged
from tests.support.servers import topic_damage
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration

TOPICS = (*CALL_TOPICS, "schemas")
DECODER = OutputDecoder(NoLookup())
WRITTEN_BACK = "the table was written back"
FIX_CONFIG, REPAIR, IMPORT = "fix-config", "repair", "import"
REMEDIES = {
    FIX_CONFIG: r"(cleanup\.policy|retention\.ms) is .*, should be .*--fix-config",
    REPAIR: r"are gone and were never decided.*`epochfence repair`",
    IMPORT: r"(created again|decisions were lost).*`epochfence import`",
}
"""An error must name the cause, and then the remedy."""


def list_allowed_remedies(topic, damage):
    """The table and the schemas can be made again, so they never need more than their settings."""
    allowed = {FIX_CONFIG} if damage in ("expired", "compacted") else set()
    if topic in INPUT_TOPICS:
        allowed |= {"recreated": {IMPORT}, "emptied": {REPAIR}, "expired": {REPAIR}}.get(damage, set())
    if topic == "decisions":
        allowed.add(IMPORT)
    return allowed


def call(call_id):
    return builders.call(call_id=call_id, occurred_at_ms=wall_clock_ms(), max_epochs=64)


def first_entry(event_id):
    return build_ledger_request(event_id, "tickets", APPEND, b"entry", 0, 0, "test", wall_clock_ms())


def build_event_for_each_input(call_id):
    answers = (builders.timeout, builders.result, builders.compensation)
    return [call(call_id), *(build(2, call_id=f"not {call_id}") for build in answers)]


class Deployment:
    """A log of one partition, its workers, and a backend with payments and reserved seats."""

    def __init__(self, sandbox, setup):
        self.sandbox = sandbox
        self.settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
        self.has_standby = "standby" in setup
        sandbox.usual |= {"standby": self.has_standby, "metrics_address": '""'}
        if "store" in setup:
            sandbox.usual["store_directory"] = '"store"'
        sandbox.set()
        self.owner = sandbox.processor(slot="a")
        self.standby = sandbox.processor(slot="b")
        self.backup = str(sandbox.directory / "backup")
        self.remedies = []
        self.payments, self.reserved_seats = [], set()

    def run(self, *words):
        done = run_verb(*words, *where(self.sandbox.cluster, self.sandbox.prefix), timeout_s=120)
        assert done.returncode == 0, done.stdout + done.stderr

    # ---- calls --------------------------------------------------------------------------------------------------

    def pay(self):
        @fenced(undo=self.payments.remove, key="order")
        def pay(order: int) -> int:
            self.payments.append(order)
            return order

        with Fence.start([pay], connection=self.settings, name=None, tenant=None):
            return pay(7)

    def decide(self, events, worker):
        """Send each event after the decision of the one before. Return the decisions, or fewer if the worker exits."""
        sandbox, decisions = self.sandbox, {}
        reader = CommittedReader(sandbox.reader_config, sandbox.prefix + "decisions")
        reader.assign({0: sandbox.end("decisions", 0)})

        def is_decided(position):
            for record in reader.fetch().records:
                decision = DECODER.decode_decision(record.value)
                decisions[decision.input.topic, decision.input.offset] = decision
            return position in decisions or worker.exit_code is not None

        positions = []
        with closing(reader.consumer):
            for event in events:
                positions.append((sandbox.prefix + TOPIC_BY_EVENT_CLASS[type(event)], sandbox.send(event)))
                until(lambda: is_decided(positions[-1]), f"{positions[-1]} is decided")
        return [decisions[position] for position in positions if position in decisions]

    def build_history(self):
        """Some events come twice, so that compaction finds something to remove in each topic."""
        opening = [first_entry("first"), call("committed"), call("undone"), call("pending")]
        _, committed, undone, _ = self.decide(opening, self.owner)
        self.success = builders.result(1, call_id="committed", incarnation=committed.incarnation)
        timeout = builders.timeout(1, call_id="undone")
        undo = builders.compensation(2, call_id="undone", incarnation=undone.incarnation)
        ending = [call("committed"), self.success, self.success, timeout, timeout, undo, undo]
        self.decide([*ending, builders.timeout(1, call_id="pending")], self.owner)
        self.reserved_seats.add("pending")
        self.pay()
        self.sandbox.check()  # also waits for the table, so that the next events are in a write of their own
        self.decide(build_event_for_each_input("last"), self.owner)
        for record in self.sandbox.read("schemas")[0][:2]:
            self.sandbox.send_raw("schemas", [(record.key, record.value)])
            time.sleep(0.01)  # longer than segment.ms
        self.sandbox.check()

    def repeat_old_calls(self, worker):
        """Return False if the worker exits instead of deciding."""
        events = [call("committed"), self.success, call("undone"), call("pending"), first_entry("second")]
        decisions = self.decide(events, worker)
        if len(decisions) < len(events):
            assert {decision.verdict for decision in decisions} <= {Verdict.REJECT}
            return False
        *calls, ledger = decisions
        assert [(one.verdict, one.reason) for one in calls] == [(Verdict.REJECT, Reason.DUPLICATE)] * len(calls)
        assert [one.status for one in calls] == [Status.COMMITTED] * 3 + [Status.COMPENSATING]
        assert parse_ledger_response(ledger).verdict.value == "OTHER_COUNT"
        return True

    def undo_pending_call(self):
        handlers = {"reserve": lambda run: self.reserved_seats.discard(run.call_id)}
        with (
            blocking.connect(self.settings) as log,
            blocking.Compensator(log, handlers, journal=MemoryJournal(), settle_ms=None),
        ):
            until(lambda: not self.reserved_seats, "the pending undo has run")

    # ---- workers ------------------------------------------------------------------------------------------------

    def start(self):
        self.owner.start()
        self.owner.wait_ready()
        if self.has_standby:
            self.standby.start()
            until(lambda: logged(self.standby, "standing by") and self.standby.readies(), "the standby has joined")

    def fail_over(self):
        self.owner.stop()
        until(lambda: [0] in self.standby.readies() or self.standby.exit_code is not None, "the standby takes over")
        self.repeat_old_calls(self.standby)

    def stop(self):
        for worker in (self.standby, self.owner):
            if worker.has_started and worker.exit_code is None:
                worker.stop()

    def restart(self):
        """Carry out the remedy of each error, until the processor runs and the old calls get their answers."""
        while error := self.try_start() or self.try_old_calls():
            remedy = next((name for name, pattern in REMEDIES.items() if re.search(pattern, error)), None)
            assert remedy not in (None, *self.remedies), error
            self.remedies.append(remedy)
            {FIX_CONFIG: self.fix_config, REPAIR: self.repair, IMPORT: self.import_backup}[remedy]()

    def try_start(self):
        """Do what `epochfence run` does, but without its new interpreter for the worker. Return the error, if any."""
        try:
            run_preflight(self.settings, self.sandbox.bootstrap)
        except EpochfenceError as error:
            return str(error)
        self.owner.start()
        until(lambda: self.owner.readies() or self.owner.exit_code is not None, "it is ready, or has exited")
        if self.owner.exit_code is None:
            return None
        return [line for line in self.owner.stderr.read_text().splitlines() if not line.startswith(("{", "%"))][-1]

    def try_old_calls(self):
        """Return the error of an agent whose answer is gone. The processor's table has no answers."""
        assert self.repeat_old_calls(self.owner), self.owner.excerpt()
        self.undo_pending_call()
        try:
            assert self.pay() == 7
        except LogError as error:
            self.owner.stop()
            return str(error)
        finally:
            assert self.payments == [7]
        return None

    def fix_config(self):
        self.run("topics", "apply", "--fix-config")

    def repair(self):
        self.run("repair", "--apply")

    def import_backup(self):
        group = self.sandbox.prefix + "processor"
        until(lambda: time.sleep(0.5) or not has_members(self.sandbox.admin, group), "the worker's session has ended")
        for topic in TOPICS:
            self.sandbox.delete(topic)
        self.sandbox.apply()
        self.run("import", self.backup)
        self.reserved_seats.add("pending")  # its undo may have run after the backup, and must run again


@pytest.mark.rotating(one_in=140)
@pytest.mark.parametrize("setup", ["plain", "standby", "store", "standby+store"])
@pytest.mark.parametrize("moment", ["running", "stopped"])
@pytest.mark.parametrize("damage", topic_damage.DAMAGES)
@pytest.mark.parametrize("topic", TOPICS)
def test_a_damaged_topic_ends_right_or_with_a_remedy_that_works(
    cluster, prefix, tmp_path, record_property, topic, damage, moment, setup
):
    allowed_remedies = list_allowed_remedies(topic, damage)
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        topic_damage.prepare(sandbox.apply(), topic)
        deployment = Deployment(sandbox, setup)
        deployment.start()
        deployment.build_history()
        if IMPORT in allowed_remedies:
            deployment.run("audit", "export", deployment.backup)

        if moment == "stopped":
            deployment.stop()
            sandbox.send_all(build_event_for_each_input("undecided"))
        topic_damage.DAMAGES[damage](sandbox, topic)
        if moment == "running":
            deployment.decide(build_event_for_each_input("later"), deployment.owner)
            if deployment.has_standby:
                deployment.fail_over()
            deployment.stop()

        if topic == "decisions":  # the watchdog repeats a dispatch that was lost
            sandbox.set(watchdog=True, watchdog_grace_ms=2_000)
        deployment.restart()
        assert set(deployment.remedies) <= allowed_remedies
        assert deployment.owner.stop() == 0

        if topic == "epoch-table":
            if "store" in setup:  # a worker whose own copy is complete has no reason to read the topic
                deployment.repair()
            sandbox.check()
        record_property("ending", " and ".join(deployment.remedies) or "right")


def test_a_table_that_is_recreated_under_the_processor_opens_no_call_again(cluster, prefix, tmp_path):
    """One cell that every run has."""
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), "plain")
        deployment.start()
        deployment.build_history()
        topic_damage.recreate(sandbox, "epoch-table")
        deployment.decide([call("later")], deployment.owner)
        deployment.stop()
        was_written_back = bool(logged(deployment.owner, WRITTEN_BACK))
        deployment.restart()
        assert deployment.remedies == []
        assert was_written_back or len(logged(deployment.owner, "the table is incomplete: replaying")) == 1


def expire_events(sandbox):
    for topic in INPUT_TOPICS:
        topic_damage.empty(sandbox, topic)


def ask(deployment, *words):
    done = run_verb(*words, *where(deployment.sandbox.cluster, deployment.sandbox.prefix), timeout_s=120)
    return done.returncode, (done.stdout + done.stderr).decode()


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("setup", ["plain", "standby+store"])
@pytest.mark.parametrize("damage", ["recreated", "cut"])
def test_a_worker_writes_back_a_table_that_cannot_be_rebuilt(cluster, prefix, tmp_path, damage, setup):
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), setup)
        deployment.start()
        deployment.build_history()
        expire_events(sandbox)
        topic_damage.DAMAGES[damage](sandbox, "epoch-table")
        until(lambda: logged(deployment.owner, WRITTEN_BACK), "the owner has written the table back")
        assert ask(deployment, "repair") == (0, "partition 0: nothing to repair\n")
        if deployment.has_standby:
            deployment.fail_over()
        deployment.stop()
        assert deployment.try_start() is None
        assert deployment.repeat_old_calls(deployment.owner)


@pytest.mark.rotating(one_in=4)
def test_an_emptied_table_gets_the_remedy_that_the_log_allows(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), "store")
        deployment.start()
        deployment.build_history()
        deployment.stop()
        topic_damage.empty(sandbox, "epoch-table")
        assert re.search("has no checkpoint.*stop every processor", ask(deployment, "table")[1])
        assert ask(deployment, "repair")[0] == 1
        expire_events(sandbox)
        assert re.search("CRITICAL.*has no checkpoint.*Do not stop the processor", ask(deployment, "doctor")[1])
        assert deployment.try_start() is None
        assert deployment.repeat_old_calls(deployment.owner)
        assert ask(deployment, "repair")[0] == 0


@pytest.mark.rotating(one_in=4)
def test_a_standby_keeps_its_store_while_the_topic_is_incomplete(cluster, prefix, tmp_path):
    """The topic is cut while the workers are stopped, so neither sees the loss."""
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), "standby+store")
        owner, standby = deployment.owner, deployment.standby
        deployment.start()
        deployment.build_history()
        deployment.fail_over()  # so that both stores have the history
        deployment.stop()
        expire_events(sandbox)
        assert deployment.try_start() is None
        deployment.decide([call("later")], owner)
        owner.stop()
        topic_damage.cut_to_last_write(sandbox, "epoch-table")
        assert deployment.try_start() is None
        standby.start()
        kept = "epoch-table is incomplete, so the standby keeps its old store"
        until(lambda: logged(standby, kept), "the standby has refused the topic")
        deployment.fail_over()
        assert deployment.repeat_old_calls(standby)

        assert ask(deployment, "repair")[0] == 4
        topic_damage.cut(sandbox, "epoch-table")  # the remedy in docs/guides/recover.md
        until(lambda: logged(standby, WRITTEN_BACK), "the new owner has written the table back")
        assert ask(deployment, "repair")[0] == 0


def test_a_listing_leaves_out_a_write_that_begins_during_its_read(cluster, prefix, tmp_path, monkeypatch):
    """Otherwise it would say of a busy table that it has no checkpoint."""
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), "plain")
        deployment.start()
        deployment.decide([first_entry("first")], deployment.owner)
        deployment.stop()
        spans = {0: Span(0, sandbox.end("epoch-table", 0))}
        sandbox.send_raw("epoch-table", [(CHECKPOINT_KEY, None)])
        monkeypatch.setattr(CommittedLog, "fetch_full_spans", lambda self, partitions: spans)
        (partition,) = read_table(deployment.settings, sandbox.bootstrap)
        assert partition.checkpoint is not None


def test_doctor_says_when_it_has_not_checked_that_the_table_is_complete(cluster, prefix, tmp_path, monkeypatch):
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        settings = Deployment(sandbox.apply(), "plain").settings
        sandbox.send_raw("epoch-table", [(b"expired", None)])
        monkeypatch.setattr(waiting_calls, "_SCAN_TIMEOUT_S", 0.0)
        (note,) = waiting_calls.check_waiting_calls(settings, sandbox.bootstrap, 0)
        assert re.search("nor its completeness.*doctor --whole-table", note.message)
        assert not list(waiting_calls.check_waiting_calls(settings, sandbox.bootstrap, 0, whole_table=True))


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("setup", ["plain", "standby", "store", "standby+store"])
@pytest.mark.usefixtures("held_rules")
def test_workers_of_the_last_release_and_of_this_one_load_each_others_tables(cluster, prefix, tmp_path, setup):
    """Each slot is upgraded and downgraded, on its own store. No table is rebuilt, and no store is filled again."""
    released = unpack_commit(VERSION_0_8_0, tmp_path / "released")
    with Sandbox(cluster, prefix, tmp_path, partitions=1, transaction_timeout_ms=60_000) as sandbox:
        deployment = Deployment(sandbox.apply(), setup)
        workers = [sandbox.see_to(EarlierProcessor(cluster, prefix, tmp_path, slot=slot)) for slot in "ab"]
        deployment.owner, deployment.standby = workers
        for turn, packages in enumerate([(released, None), (None, released), (released, None), (None, None)]):
            for worker, package in zip(workers, packages, strict=True):
                worker.package = package
            deployment.start()
            if turn == 0:
                deployment.build_history()
            assert deployment.repeat_old_calls(deployment.owner)
            if deployment.has_standby:
                deployment.fail_over()
                assert logged(deployment.standby, "restored")[-1]["promoted"]
            deployment.stop()
        for event in (
            "the table is built again",
            "the table is incomplete",
            "no sealed decision",
            "the store is wrong",
        ):
            assert not any(logged(worker, event) for worker in workers if worker.has_started)
        sandbox.check()
