"""When the alert rules fire and when they stay silent. tests/tools/integration/test_alerts.py stages their causes."""

import pytest

from tests.support.processes.alert_rules import assert_alerts

PROCESSOR = 'job="epochfence", instance="processor"'


def lag(records, seconds, partition=0):
    labels = f'{PROCESSOR}, partition="{partition}"'
    return {
        f"epochfence_input_lag_records{{{labels}}}": records,
        f"epochfence_input_lag_seconds{{{labels}}}": seconds,
    }


def processor(ready, halted="0x20"):
    return {f"epochfence_ready{{{PROCESSOR}}}": ready, f"epochfence_halted_partitions{{{PROCESSOR}}}": halted}


def store(failed):
    return {f"epochfence_store_failed{{{PROCESSOR}}}": failed}


def replica(ready, instance="a", agent="shop"):
    return {f'epochfence_agent_ready{{job="epochfence-agents", instance="{instance}", agent="{agent}"}}': ready}


def publisher(lag_s, instance="a", metric="lag_seconds"):
    return {f'epochfence_publisher_{metric}{{job="epochfence-publisher", instance="{instance}"}}': lag_s}


def shard(instance, active, count=2):
    return publisher(active, instance, "active") | publisher(f"{count}x20", instance, "shards")


def backup(age_s, interval_s=60, instance="a"):
    labels = f'{{job="epochfence-backup", instance="{instance}"}}'
    intervals = f"{interval_s}x5 stale" if "stale" in age_s else f"{interval_s}x20"
    return {f"epochfence_backup_age_seconds{labels}": age_s, f"epochfence_backup_interval_seconds{labels}": intervals}


def target(job, up, instance="a"):
    return {f'up{{job="epochfence-{job}", instance="{instance}"}}': up}


CASES = {
    "a busy processor": (lag("9000x20", "1x20"), []),
    "a backlog": (lag("60000x20", "2x20"), ["ConsumerLag"]),
    "one record is stuck, and another partition flows": (
        lag("1x20", "0+60x20") | lag("90x20", "0x20", 1),
        ["ConsumerLag"],
    ),
    "a short stall": (lag("0x14 1 1 1 0 0", "0x14 40 100 160 0 0"), []),
    "a restore of five minutes": (processor("1x13 0x5"), []),
    "a restore without end": (processor("0x20"), ["ProcessorNotReady"]),
    "a halted partition pages once": (processor("0x20", halted="1x20"), ["PartitionStopped"]),
    "a failed store pages once": (processor("0x20") | store("1x20"), ["StoreFailed"]),
    "scrapes miss a worker whose store keeps failing": (
        store("0x9 1 stale 1 1 stale 1 stale 1 stale"),
        ["StoreFailed"],
    ),
    "a store is rebuilt at once": (store("0x15 1 0x4"), []),
    "a disk was mended": (store("1x13 0x6"), []),
    "a rolling deploy": (replica("1x5 stale") | replica("_x5 0 1x15", "b"), []),
    "one of two replicas is down": (
        replica("1x5 stale") | target("agents", "1x5 0x15") | replica("1x20", "b") | target("agents", "1x20", "b"),
        [],
    ),
    "a replica that was deleted while it started": (replica("1x20") | replica("_x10 0x3 stale", "b"), []),
    "a restart of the only replica": (replica("1x14 stale _ 0 1x5"), []),
    "all replicas are gone": (replica("1x5 stale") | replica("1x7 stale", "b"), ["AgentAway"]),
    "one of two agents is gone": (replica("1x5 stale") | replica("1x20", "b", "billing"), ["AgentAway"]),
    "no replica has ever answered": (target("agents", "0x20"), ["AgentAway"]),
    "no agent and no publisher is run": ({}, []),
    "a backup that fails": (backup("0+60x20"), ["BackupStale"]),
    "an hourly backup": (backup("0+60x20", 3_600), []),
    "one of two backups fails": (backup("0+60x20") | backup("30x20", instance="b"), []),
    "the backup is gone": (backup("30x5 stale"), ["BackupAway"]),
    "a healthy publisher": (publisher("2x20"), []),
    "a short outage of the publisher": (publisher("2x16 90 150 2 2"), []),
    "a stuck publisher": (publisher("0+60x20"), ["PublisherLag"]),
    "outcomes are behind a gap": (publisher("0x10 1x10", metric="gaps"), ["DecisionsLost"]),
    "decisions are behind a gap": (publisher("0x10 1x10", metric="decisions_gaps"), ["DecisionsLost"]),
    "two shards and a standby": (shard("a", "1x20") | shard("b", "1x20") | shard("c", "0x20"), []),
    "a shard was never started": (shard("a", "1x20") | shard("c", "0x20"), ["PublisherShardAway"]),
    "a shard fails over": (shard("a", "1x20") | shard("b", "1x14 0x5") | shard("c", "0x16 1x3"), []),
    "the only publisher reads its backlog": (shard("a", "0x20", count=1), []),
    "the publisher is gone": (publisher("2x5 stale"), ["PublisherAway"]),
    "only decisions are stuck": (
        publisher("2x20") | publisher("0+60x20", metric="decisions_lag_seconds"),
        ["PublisherLag"],
    ),
    "a publisher of only decisions is gone": (
        publisher("2x5 stale", metric="decisions_lag_seconds"),
        ["PublisherAway"],
    ),
    "--decisions was turned off": (publisher("2x20") | publisher("2x5 stale", metric="decisions_lag_seconds"), []),
    "the publisher has never answered": (target("publisher", "0x20"), ["PublisherAway"]),
    "the publisher has moved": (
        publisher("9x5 stale")
        | target("publisher", "1x5 0x15")
        | publisher("2x20", "b")
        | target("publisher", "1x20", "b"),
        [],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_alerts_after_18_minutes(name, tmp_path):
    series, firing = CASES[name]
    running = {f"epochfence_build_info{{{PROCESSOR}}}": "1x20"}
    assert_alerts(tmp_path, running | series, {18: [f"Epochfence{alert}" for alert in firing]})
