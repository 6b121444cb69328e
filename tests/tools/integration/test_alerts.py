"""For each rule of examples/alerts.yaml: its cause is staged, the real metrics make it fire, and its command shows it.

A rule waits for minutes. So promtool gets a scrape from before the cause for five minutes, and one from after it for
twenty. The metrics that a staging calls `growing` rise meanwhile, as they would.
"""

import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import NamedTuple
from unittest.mock import patch

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from epochfence import Fence, NotDone, fenced
from epochfence.agents.metrics import FenceCollector
from epochfence.clients.round_trip import new_id
from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import load_settings
from tests.support.logs import builders
from tests.support.logs.crafted_runs import CraftedLog
from tests.support.processes.alert_rules import RULES, assert_alerts, program
from tests.support.processes.sick_processor import SickProcessor
from tests.support.processes.status import get, samples
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.cluster import forget, unique_prefix
from tests.support.servers.ports import free_port_pair
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

STAGINGS = {}
AGENT_METRICS = CollectorRegistry()
AGENT_METRICS.register(FenceCollector())


class Cause(NamedTuple):
    """`before` and `after` are scrapes of `job`, empty if it does not answer. `shown`: a pattern in the output."""

    before: str
    after: str
    shown: str
    growing: str = ""
    job: str = "epochfence"


class Site:
    """One log with a processor, which all stagings share. Each leaves it fit for the others."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.port = free_port_pair()
        self.ports = {"epochfence": self.port, "epochfence-publisher": self.port + 1, "epochfence-agents": 0}
        self.ports["epochfence-backup"] = self.port + 1  # never at the same time as the publisher
        self.processor = sandbox.held_processor("fetched")
        self.settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
        self.variables = environment() | {
            "EPOCHFENCE_BOOTSTRAP_SERVERS": sandbox.bootstrap,
            "EPOCHFENCE_TOPIC_PREFIX": sandbox.prefix,
        }

    def start(self, processor=None):
        (processor or self.processor).start("--metrics-address", f"127.0.0.1:{self.port}")

    def make_healthy(self):
        if not self.processor.has_started or self.processor.exit_code is not None:
            self.start()
        until(lambda: self.highest("epochfence_ready") and "lag_seconds{" in self.scrape(), "the processor is ready")

    def scrape(self, job="epochfence"):
        return get(self.ports[job], "/metrics")[1]

    def highest(self, metric, job="epochfence"):
        return max(samples(self.ports[job]).get(metric, {}).values(), default=0)

    def scrape_above(self, metric, value, job="epochfence"):
        until(lambda: self.highest(metric, job) > value, f"{metric} is above {value}")
        return self.scrape(job)

    def open_call(self, call_id, **terms):
        """Returns its incarnation."""
        return self.sandbox.send(builders.call(call_id=call_id, occurred_at_ms=2**50, **terms))

    def give_up_call(self, call_id, answers, **terms):
        """`answers`: the epoch and the other fields of each Compensation."""
        ids = {"call_id": call_id, "incarnation": self.open_call(call_id, **terms)}
        events = [builders.timeout(1, **ids), *(builders.compensation(epoch, **ids, **more) for epoch, more in answers)]
        for count, event in enumerate(events, 1):
            until(lambda count=count: self._count_decisions(call_id) >= count, "the call's last event is decided")
            self.sandbox.send(event)

    def _count_decisions(self, call_id):
        return sum(record.key == call_id.encode() for records in self.sandbox.read("decisions") for record in records)

    @contextmanager
    def open_transaction(self, topic):
        sender = self.sandbox.transactional("mailer")
        sender.begin_transaction()
        sender.produce(self.sandbox.prefix + topic, b"never committed", b"mail", 0)
        assert sender.flush(60) == 0
        try:
            yield
        finally:
            sender.abort_transaction(60)

    @contextmanager
    def held_loop(self):
        self.processor.hold()
        try:
            self.open_call(new_id())
            until(self.processor.is_held, "the loop stands still")
            yield
        finally:
            self.processor.release()

    @contextmanager
    def publisher(self, *options):
        address = f"127.0.0.1:{self.ports['epochfence-publisher']}"
        state = str(self.sandbox.directory / f"{new_id()}.sqlite")
        command = command_line("publish", "--metrics-address", address, "--state", state, *options)
        with subprocess.Popen(command, env=self.variables) as process:
            try:
                until(lambda: self.scrape("epochfence-publisher"), "the publisher serves")
                yield
            finally:
                process.kill()

    @contextmanager
    def backup(self):
        """Gives its folder."""
        folder, address = self.sandbox.directory / new_id(), f"127.0.0.1:{self.ports['epochfence-backup']}"
        command = command_line("backup", str(folder), "--every", "1s", "--metrics-address", address)
        with subprocess.Popen(command, env=self.variables) as process:
            try:
                until(lambda: get(self.ports["epochfence-backup"], "/ready")[0] == 200, "the backup has a point")
                yield folder
            finally:
                process.kill()

    @contextmanager
    def agent(self, name):
        """Gives the fence, and a function that makes a call whose undo stays pending."""

        @fenced(undo=lambda undo: None, timeout=600, settle=600, deferred=True)
        def ship(parcel: str) -> str:
            raise TimeoutError

        def order():
            with fence.step(name, step=1, tool_call_id="a"), suppress(NotDone):
                ship("box")

        with Fence.start([ship], name=name, connection=self.settings, close_timeout=1, tenant=None) as fence:
            until(lambda: fence.health().ready, "the agent is ready")
            yield fence, order

    def run(self, command):
        """The output of a rule's command."""
        name, *arguments = shlex.split(command)
        words = command_line(*arguments) if name == "epochfence" else [program(name), "--noproxy", "*", *arguments]
        ran = subprocess.run(words, env=self.variables, capture_output=True, text=True, timeout=120, check=False)
        return " ".join((ran.stdout + ran.stderr).split())


@pytest.fixture(scope="module")
def site(cluster, tmp_path_factory):
    prefix = unique_prefix()
    settings = {"max_timeout_wait_ms": 1_000, "transaction_timeout_ms": 60_000}
    with Sandbox(cluster, prefix, tmp_path_factory.mktemp("site"), partitions=2, **settings) as sandbox:
        yield Site(sandbox.apply())
    forget(cluster, prefix)


def stages(alert):
    def register(function):
        STAGINGS[f"Epochfence{alert}"] = contextmanager(function)

    return register


def scrape_agents():
    return generate_latest(AGENT_METRICS).decode()


# ---- calls and senders ----------------------------------------------------------------------------------------------


@stages("CallNeedsAPerson")
def _(site):
    before = site.scrape()
    site.give_up_call("order-1", [(2, {"outcome": Outcome.FAILED})], max_epochs=2)
    yield Cause(before, site.scrape_above("epochfence_calls_needing_a_person", 0), "needs a person .* order-1")


@stages("UndosFail")
def _(site):
    before = site.scrape()
    failure = {"outcome": Outcome.FAILED, "event_id": new_id("error: ConnectionError\nthe bank is down")}
    # The first failures of this processor all come between two scrapes.
    site.give_up_call("order-2", [(epoch, failure) for epoch in range(2, 14)], max_epochs=20)
    until(lambda: '"COMPENSATION_FAILED",verdict="FENCE"} 12' in site.scrape(), "the failures are counted")
    yield Cause(before, site.scrape(), "ConnectionError: the bank is down")


@stages("UndoRanTwice")
def _(site):
    before = site.scrape()
    site.give_up_call("order-3", [(2, {"execution_id": "first"}), (2, {"execution_id": "second"})])
    after = site.scrape_above("epochfence_double_compensations_total", 0)
    yield Cause(before, after, "double compensations: CALL .{,100} order-3")


@stages("InputsRejected")
def _(site):
    before = site.scrape()
    site.sandbox.send_raw("results", [(b"order-4", b"no event")])
    yield Cause(before, site.scrape_above("epochfence_rejected_inputs_total", 0), "UNDECODABLE")


@stages("RecordsInExtraPartitions")
def _(site):
    before = site.scrape()
    site.sandbox.add_partitions("timeouts", 3)
    sender = site.sandbox.transactional("strays")
    sender.begin_transaction()
    sender.produce(site.sandbox.prefix + "timeouts", b"astray", b"order-5", 2)
    sender.commit_transaction(60)
    yield Cause(before, site.scrape_above("epochfence_extra_partition_records", 0), r"timeouts\[2\]")


@stages("OpenTransaction")
def _(site):
    before = site.scrape()
    with site.open_transaction("results"):
        after = site.scrape_above("epochfence_open_transaction_seconds", 10)
        yield Cause(before, after, r"mailer\) has had a transaction open", "epochfence_open_transaction_seconds")


@stages("TimeoutWaitExpired")
def _(site):
    before = site.scrape()
    with site.open_transaction("results"):
        site.scrape_above("epochfence_open_transaction_seconds", 0)
        site.give_up_call(site.sandbox.call_id_in(0, "hidden"), [])
        after = site.scrape_above("epochfence_expired_timeout_waits_total", 0)
        yield Cause(before, after, r"mailer\) has had a transaction open")


# ---- the processor --------------------------------------------------------------------------------------------------


@stages("PartitionStopped")
def _(site):
    before = site.scrape()
    site.processor.stop()
    poison = site.sandbox.call_id_in(0, "poison")
    broken = site.sandbox.broken_processor(poison)
    site.start(broken)
    try:
        site.open_call(poison)
        after = site.scrape_above("epochfence_halted_partitions", 0)
        yield Cause(before, after, "partition 0.* no event was decided")
    finally:
        broken.stop()


@stages("StoreFailed")
def _(site):
    before = site.scrape()
    site.processor.stop()
    sick = SickProcessor(site.sandbox)
    sick.set_volume(0)
    site.start(sick)
    try:
        until(lambda: sick.failures() >= 2, "the worker backs off for seconds")
        after = site.scrape_above("epochfence_store_failed", 0)
        yield Cause(before, after, "the store in .* No space left on device")
    finally:
        sick.stop()


@stages("LoopStopped")
def _(site):
    before = site.scrape()
    with site.held_loop():
        after = site.scrape_above("epochfence_loop_age_seconds", 3)
        yield Cause(before, after, r'"seconds_since_turn": ([3-9]|\d\d+)\.', growing="epochfence_loop_age_seconds")


@stages("ConsumerLag")
def _(site):
    """One record waits."""
    before = site.scrape()
    with site.held_loop():
        after = site.scrape_above("epochfence_input_lag_seconds", 1)
        yield Cause(before, after, "despite a backlog", growing="epochfence_input_lag_seconds")


@stages("TransactionsAbort")
def _(site):
    before = site.scrape()
    site.sandbox.alter("decisions", "max.message.bytes", "100")
    try:
        site.open_call("order-7")
        after = site.scrape_above("epochfence_aborted_transactions_total", 1)
        yield Cause(before, after, "was aborted: .*too large", growing="epochfence_aborted_transactions_total")
    finally:
        site.sandbox.alter("decisions", "max.message.bytes", "8388608")


@stages("ProcessorNotReady")
def _(site):
    before = site.scrape()
    site.processor.stop()
    with site.open_transaction("decisions"):
        site.start()
        until(lambda: "restore_progress_ratio{" in site.scrape(), "the restore begins")
        yield Cause(before, site.scrape(), "partition 0 is not restored yet")


@stages("ProcessorAway")
def _(site):
    before = site.scrape()
    site.processor.stop()
    yield Cause(before, site.scrape(), "no processor is running")


# ---- the publisher --------------------------------------------------------------------------------------------------


@stages("PublisherLag")
def _(site):
    job, metric = "epochfence-publisher", "epochfence_publisher_lag_seconds"
    with site.open_transaction("decisions"), site.publisher():
        before = site.scrape(job)
        yield Cause(before, site.scrape_above(metric, 6, job), "has not caught up", metric, job)


@stages("DecisionsLost")
def _(site):
    """The damage lasts, so it gets a log of its own."""
    job, prefix = "epochfence-publisher", f"{site.sandbox.prefix}lost."
    directory = site.sandbox.directory / "lost"
    directory.mkdir()
    with Sandbox(site.sandbox.cluster, prefix, directory, partitions=1) as sandbox:
        log = CraftedLog(sandbox)
        with patch.dict(site.variables, EPOCHFENCE_TOPIC_PREFIX=prefix), site.publisher():
            before = site.scrape(job)
            log.append([4], after=log.append([3], after=log.first))
            yield Cause(before, site.scrape_above("epochfence_publisher_gaps", 0, job), "seq 2 is missing", job=job)


@stages("PublisherShardAway")
def _(site):
    """`doctor` remembers the shards, so they get a log of their own."""
    job, prefix = "epochfence-publisher", f"{site.sandbox.prefix}shards."
    directory = site.sandbox.directory / "shards"
    directory.mkdir()
    sandbox = Sandbox(site.sandbox.cluster, prefix, directory, partitions=2).apply()
    with sandbox, patch.dict(site.variables, EPOCHFENCE_TOPIC_PREFIX=prefix):
        with site.publisher():
            before = site.scrape_above("epochfence_publisher_active", 0, job)
        with site.publisher("--shard", "0/2"):
            after = site.scrape_above("epochfence_publisher_active", 0, job)
            yield Cause(before, after, "nobody runs shard 1/2", job=job)


@stages("PublisherAway")
def _(site):
    job = "epochfence-publisher"
    with site.publisher():
        before = site.scrape(job)
    yield Cause(before, site.scrape(job), "Failed to connect", job=job)


# ---- the backup -----------------------------------------------------------------------------------------------------


@stages("BackupStale")
def _(site):
    job, metric = "epochfence-backup", "epochfence_backup_age_seconds"
    with site.backup() as folder:
        before = site.scrape(job)
        folder.rename(folder.with_suffix(".unmounted"))
        yield Cause(before, site.scrape_above(metric, 3, job), "no other point is left", metric, job)


@stages("BackupAway")
def _(site):
    job = "epochfence-backup"
    with site.backup():
        before = site.scrape(job)
    yield Cause(before, site.scrape(job), "Failed to connect", job=job)


# ---- agents ---------------------------------------------------------------------------------------------------------


@stages("AgentNotReady")
def _(site):
    with site.agent("waiting") as (fence, order), ThreadPoolExecutor() as pool:
        before = scrape_agents()
        site.processor.stop()
        pool.submit(order)
        until(lambda: not fence.health().ready, "the agent notices")
        try:
            yield Cause(before, scrape_agents(), "no processor is running", job="epochfence-agents")
        finally:
            site.make_healthy()


@stages("UndoPending")
def _(site):
    with site.agent("pending") as (fence, order):
        before = scrape_agents()
        order()
        until(lambda: fence.health().pending_undos, "the undo is pending")
        growing = "epochfence_agent_oldest_pending_undo_age_seconds"
        yield Cause(before, scrape_agents(), "step/pending/1/a/0", growing, "epochfence-agents")


@stages("AgentAway")
def _(site):
    with site.agent("gone") as (_, order):
        order()
        before = scrape_agents()
    site.give_up_call("order-8", [(2, {"outcome": Outcome.FAILED})], max_epochs=2)
    yield Cause(before, "", "step/gone/1/a/0 .* order-8", job="epochfence-agents")


@stages("CallsOverdue")
def _(site):
    """That takes a minute, unless an earlier staging has left an undo behind."""
    before = re.sub(r"epochfence_overdue_calls{.*\n", "", site.scrape())
    site.give_up_call("order-9", [], timeout_ms=1)
    until(lambda: site.highest("epochfence_overdue_calls"), "a call is overdue", 120)
    yield Cause(before, site.scrape(), "being undone .* order-9")


# ---- the test -------------------------------------------------------------------------------------------------------


def read_series(scrape, expression, target):
    """The series of a scrape that an expression names, with the labels that Prometheus adds."""
    values = {f"up{{{target}}}": float(bool(scrape))}
    for family in text_string_to_metric_families(scrape):
        for sample in family.samples:
            if sample.name in expression:
                labels = [f'{name}="{value}"' for name, value in sample.labels.items()]
                values[f"{sample.name}{{{','.join([target, *labels])}}}"] = sample.value
    return values


def extend_in_time(cause, expression, instance):
    target = f'job="{cause.job}",instance="{instance}"'
    before, after = (read_series(scrape, expression, target) for scrape in (cause.before, cause.after))
    series = {}
    for name in before | after:
        step = 60 if name.startswith(cause.growing + "{") and after.get(name) else 0
        first = f"{before[name]:f}x4" if name in before else "_x5"
        later = f"{after[name]:f}+{step}x20" if name in after else "stale"
        series[name] = f"{first} {later}"
    return series


@pytest.mark.parametrize("alert", RULES)
def test_the_cause_fires_the_alert_and_its_command_shows_it(alert, site, tmp_path):
    assert alert in STAGINGS, "stage the cause of this rule above"
    rule = RULES[alert]
    site.make_healthy()
    with STAGINGS[alert](site) as cause:
        instance = f"127.0.0.1:{site.ports[cause.job]}"
        command = rule["annotations"]["command"].replace("{{ $labels.instance }}", instance)
        outputs = []

        def shows_cause():
            outputs.append(site.run(command))
            return re.search(cause.shown, outputs[-1])

        try:
            until(shows_cause, f"`{command}` shows {cause.shown}")
        finally:
            print(*outputs[-1:])
    labels = f'alertname="{alert}",alertstate="firing"' + (f',instance="{instance}"' if instance in command else "")
    series = extend_in_time(cause, rule["expr"], instance)
    assert_alerts(tmp_path, series, {4: [], 25: [alert]}, f"last_over_time(ALERTS{{{labels}}}[30m])")
