"""The client of the ledgers on the cluster in memory: the contract, forgetting, and errors."""

import asyncio

import pytest

from epochfence.clients.ledgers import Ledgers, LedgersUnavailableError, to_stored_name
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.errors import ClusterError, UsageError
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster, run
from tests.support.contract.ledgers import SCENARIOS

HOUR_S, HOUR_MS = 3_600, 3_600_000


def play(scene, **parameters):
    """Run `scene(ledgers, cluster)` on one partition. The log must be sound at the end."""

    async def main():
        cluster = MemoryCluster(1, parameters=Parameters(**parameters))
        async with cluster.connect() as connection:
            await scene(Ledgers(connection, "test"), cluster)
            assert [found async for found in Decisions(connection).read(follow=False)] == []
        assert (cluster.decisions(), cluster.records()) == ([], [])
        assert cluster.prove().holds

    run(main())


async def exists_after(ledgers, name, seconds):
    await asyncio.sleep(seconds)
    await ledgers.head("another one moves the stream time")
    return (await ledgers.head(name)).incarnation is not None


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_contract(scenario):
    async def scene(ledgers, cluster):
        async with cluster.connect() as connection:
            await scenario(connection)

    play(scene)


def test_a_ledger_is_forgotten_as_a_whole_after_its_last_entry():
    async def scene(ledgers, cluster):
        first = await ledgers.append("a", b"at hour 0")
        await asyncio.sleep(20 * HOUR_S)
        second = await ledgers.append("a", b"at hour 20")
        assert await exists_after(ledgers, "a", 24 * HOUR_S)
        assert (await ledgers.head("a")).count == 2
        assert not await exists_after(ledgers, "a", 1)
        new = await ledgers.append("a", b"new", expect=0)
        assert (new.count, new.incarnation > first.incarnation) == (1, True)
        assert [entry.body for entry in await ledgers.entries(second)] == [b"at hour 0", b"at hour 20"]

    play(scene)


def test_the_longest_keeping_counts_and_delays_no_other_ledger():
    async def scene(ledgers, cluster):
        await ledgers.append("year", b"", keep_ms=365 * 24 * HOUR_MS)
        await ledgers.close("year")
        await ledgers.close("prolonged")
        await ledgers.append("plain", b"")
        await ledgers.head("prolonged", keep_ms=5 * HOUR_MS)
        assert not await exists_after(ledgers, "plain", HOUR_S + 1)
        assert await exists_after(ledgers, "prolonged", 5 * HOUR_S - 1)
        assert not await exists_after(ledgers, "prolonged", 1)
        assert await exists_after(ledgers, "year", 364 * 24 * HOUR_S)
        assert not await exists_after(ledgers, "year", 24 * HOUR_S)

    play(scene, retention_ms=HOUR_MS)


@pytest.mark.parametrize("rules_version", [1, 2])
def test_older_rules_refuse_every_request(rules_version):
    async def scene(ledgers, cluster):
        for asked in (ledgers.append("a", b""), ledgers.head("a"), ledgers.close("a")):
            with pytest.raises(LedgersUnavailableError, match=f"under rules {rules_version}, and this needs rules 3"):
                await asked

    play(scene, rules_version=rules_version)


def test_a_request_without_a_decision_is_a_cluster_error_and_may_be_tried_again():
    async def scene(ledgers, cluster):
        cluster.stop_processor()
        with pytest.raises(ClusterError, match="within 10,000 ms"):
            await ledgers.append("a", b"x", event_id="e")
        cluster.start_processor()
        head = await ledgers.append("a", b"x", event_id="e")
        assert (head.accepted, head.count) == (True, 1)

    play(scene)


def test_entries_that_the_client_has_written_need_no_lookup(monkeypatch):
    async def scene(ledgers, cluster):
        heads = [await ledgers.append("a", b"x") for _ in range(3)]
        with monkeypatch.context() as patch:
            patch.delattr(MemoryCluster, "decisions_from")
            assert len(await ledgers.entries(heads[-1])) == 3

    play(scene)


@pytest.mark.parametrize(
    "wrong",
    [{"name": ""}, {"name": "\ud800"}, {"name": 7}, {"body": "text"}, {"expect": -1}, {"keep_ms": 1.5}],
    ids=ascii,
)
def test_a_wrong_argument_is_refused_before_anything_is_sent(wrong):
    async def scene(ledgers, cluster):
        with pytest.raises(UsageError, match=next(iter(wrong))):
            await ledgers.append(**{"name": "a", "body": b"", **wrong})
        assert cluster.decisions(ledgers=True) == []

    play(scene)


def test_a_long_name_keeps_its_beginning_and_no_name_can_imitate_it():
    long = "conversation/" + "x" * 1_000
    assert to_stored_name("conversation/7") == "conversation/7"
    assert to_stored_name(long).startswith("conversation/xxx")
    assert to_stored_name(to_stored_name(long)) != to_stored_name(long)
