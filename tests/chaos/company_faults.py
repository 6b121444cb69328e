"""The rules of a company's cluster: a quota, a firewall, a limit on messages. The processor has its defaults."""

import random
import time

from epochfence.protocol.vocabulary import Outcome
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from tests.chaos.stage import Stage, times
from tests.support.logs import builders
from tests.support.servers.quotas import quota

QUOTA = 64 << 10
FORGETS_AFTER_S = 30.0
_DEFAULTS = {name: Settings.model_fields[name].default for name in ("session_timeout_ms", "transaction_timeout_ms")}


def calls(name, count, size):
    """Calls whose arguments cannot be compressed."""
    chance = random.Random(count)
    return [
        builders.call(call_id=f"{name}-{n}", arguments=chance.randbytes(size), occurred_at_ms=wall_clock_ms())
        for n in range(count)
    ]


def aborts(processor):
    return processor.stderr.read_text("utf-8").count("aborted: deciding again")


def a_quota(stage: Stage) -> str:
    """Each broker allows QUOTA bytes a second. The backlog is several times what they allow in a transaction."""
    stage.sandbox.set(**_DEFAULTS)
    stage.sent += len(stage.sandbox.send_all(calls("backlog", 2_500, 1_500)))
    with quota(stage.sandbox, producer_byte_rate=QUOTA):
        stage.strike()
        processor = stage.unattended(proxied=False)
        stage.all_decided()
    assert "a quota of the cluster throttles the producer" in processor.stderr.read_text("utf-8")
    return f"measured from the start; aborted {times(aborts(processor))}; {stage.told_of(processor)}"


def idle_connections_dropped(stage: Stage) -> str:
    """Neither side hears that a connection is gone."""
    stage.sandbox.set(**_DEFAULTS)
    processor = stage.unattended()
    with stage.pouring():
        pass
    stage.all_decided()
    stage.proxy.forgets_after_s = FORGETS_AFTER_S
    time.sleep(FORGETS_AFTER_S + 3)
    stage.strike(limit_s=5)
    with stage.pouring():
        stage.recovered()
    return stage.told_of(processor)


def a_limit_of_1_mib(stage: Stage) -> str:
    """Decisions hold the largest arguments and the largest evidence together."""
    for name in ("decisions", "epoch-table"):
        stage.sandbox.alter(name, "max.message.bytes", str(1 << 20))
    processor, size = stage.unattended(proxied=False), Settings.model_fields["max_body_bytes"].default
    with stage.pouring():
        stage.strike()
        for call in calls("large", 20, size):
            (offset,) = stage.send([call])
            unknown = {"call_id": call.call_id, "incarnation": offset, "payload": call.arguments[::-1]}
            stage.send([builders.result(1, Outcome.UNKNOWN, **unknown)])
        stage.recovered()
    stage.all_decided()
    assert stage.verdicts()["large", "FENCE"] == 20
    return f"20 decisions with two bodies of 256 KiB; {stage.told_of(processor)}"
