"""Clients that follow the manual leave the right effects after a keep, a late success, a crash and a restore."""

import json
import time
from contextlib import closing

import pytest
from confluent_kafka import KafkaError, KafkaException

from epochfence.clients.confluent import SealedConsumer, consumer_config
from epochfence.protocol.vocabulary import Orphans
from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.support.independent.participants import Compensator, Gateway
from tests.support.logs import builders
from tests.support.processes.verbs import run_verb
from tests.support.waiting import until
from tests.tools.integration.test_backup_cluster import open_sandbox, recreate_topics, run, start


class CrashError(Exception):
    pass


class Bank:
    def __init__(self):
        self.payments, self.runs, self.can_refund, self.before_paying = set(), [], True, lambda: None
        self.after_paying = lambda: None

    def pay(self, call_id, key):
        self.runs.append(call_id)
        self.before_paying()
        self.payments.add(key)
        self.after_paying()
        return "SUCCESS", b"paid"

    def refund(self, key):
        if self.can_refund:
            self.payments.discard(key)
        return self.can_refund


class Scene:
    def __init__(self, sandbox, folder):
        self.sandbox, self.folder, self.bank = sandbox, folder, Bank()
        self.gateway = self.compensator = None

    def restart_clients(self):
        self.close()
        where = self.sandbox.bootstrap, self.sandbox.prefix
        self.gateway = Gateway(*where, self.folder / "starts", self.bank.pay)
        self.compensator = Compensator(*where, self.folder / "undos", self.bank.refund, settle_ms=0)

    def close(self):
        for client in filter(None, (self.gateway, self.compensator)):
            client.close()

    def newest(self, call_id):
        decisions = (OutputDecoder(NoLookup()).decode_decision(one.value) for one in self.sandbox.read("decisions")[0])
        return next((one for one in reversed(list(decisions)) if one.call_id == call_id), None)

    def open(self, call_id, **fields):
        fields = {"timeout_ms": 1, "orphans": Orphans.COMPENSATE, "occurred_at_ms": int(time.time() * 1000), **fields}
        self.sandbox.send(builders.call(call_id=call_id, idempotency_key=call_id, **fields))
        until(lambda: self.newest(call_id))

    def run_until(self, call_id, verdict, *clients):
        until(lambda: any(client.step() for client in clients) or self.newest(call_id).verdict == verdict, verdict)

    def time_out(self, call_id, verdict):
        self.sandbox.send(builders.timeout(1, call_id=call_id))
        self.run_until(call_id, verdict, self.compensator)

    def verb(self, *words):
        done = run_verb(*words, *self.sandbox.where, timeout_s=120)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()


def read_sealed(sandbox, last_call_id, **options):
    config = consumer_config(f"{sandbox.prefix}view{len(options)}", sandbox.settings)
    decisions = []
    with SealedConsumer(config | {"group.protocol": "classic"}, sandbox.settings, **options) as consumer:

        def has_read_all():
            decisions.extend(committed.decision for committed in consumer.poll(0.2))
            return any(decision.call_id == last_call_id for decision in decisions)

        until(has_read_all, "the last call is read", 120)
    return decisions


def test_a_keep_a_late_success_a_crash_and_a_restore(cluster, prefix, tmp_path):
    with (
        open_sandbox(cluster, prefix, tmp_path / "log", partitions=1) as sandbox,
        closing(Scene(sandbox, tmp_path)) as scene,
    ):
        processor, bank = start(sandbox), scene.bank
        scene.restart_clients()

        bank.before_paying = lambda: scene.time_out("late", "COMMIT")
        scene.open("late")
        scene.run_until("late", "SETTLE", scene.gateway, scene.compensator)
        assert bank.payments == set()

        bank.before_paying, bank.can_refund = lambda: scene.time_out("kept", "ESCALATE"), False
        scene.open("kept", max_epochs=2)
        scene.run_until("kept", "REJECT", scene.gateway)
        bank.before_paying, bank.can_refund = lambda: None, True
        printed = [json.loads(line) for line in scene.verb("resolve", "kept", "--keep", "--json").splitlines()]
        assert [decision["dispatch"] for decision in printed] == [None] * 3
        scene.compensator.step()
        assert (bank.payments, scene.newest("kept").kept) == ({"kept"}, True)

        def crash():
            raise CrashError

        bank.after_paying = crash
        scene.open("crashed")
        with pytest.raises(CrashError):
            scene.gateway.step()
        bank.after_paying = lambda: None
        scene.restart_clients()
        scene.run_until("crashed", "COMMIT", scene.gateway, scene.compensator)
        assert bank.payments == {"kept"}

        scene.open("confirmed after the backup")
        run(sandbox, tmp_path / "backup")
        scene.run_until("confirmed after the backup", "COMMIT", scene.gateway)
        assert processor.stop() == 0
        recreate_topics(sandbox)
        scene.verb("import", str(tmp_path / "backup"))
        start(sandbox)
        scene.restart_clients()
        scene.open("new")
        scene.run_until("new", "COMMIT", scene.gateway, scene.compensator)
        assert bank.runs == ["late", "kept", "crashed", "confirmed after the backup", "new"]
        assert bank.payments == {"kept", "confirmed after the backup", "new"}

        # A loop that acts on each dispatch that SealedConsumer returns is safe too.
        plain, asked = read_sealed(sandbox, "new"), read_sealed(sandbox, "new", old_dispatches=True)
        assert [decision.call_id for decision in plain if decision.dispatch] == ["new"]
        assert {decision.call_id for decision in asked if decision.dispatch} == set(bank.runs)
        assert {decision.call_id for decision in plain} == set(bank.runs)


@pytest.mark.parametrize("code", ["_WAIT_COORD", "NOT_COORDINATOR", "_TIMED_OUT", "GROUP_AUTHORIZATION_FAILED"])
def test_a_commit_returns_false_while_a_broker_restarts(fenced, code):
    class Failing:
        def commit(self, **options):
            raise KafkaException(KafkaError(getattr(KafkaError, code)))

    with SealedConsumer(
        consumer_config(f"{fenced.settings.topic_prefix}view", fenced.settings), fenced.settings
    ) as one:
        real, one._consumer, one._offsets_to_commit = one._consumer, Failing(), {0: 1}
        try:
            if code == "GROUP_AUTHORIZATION_FAILED":
                with pytest.raises(KafkaException):
                    one.commit()
            else:
                assert one.commit() is False
        finally:
            one._consumer = real
