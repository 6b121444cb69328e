"""The faults by name, in the order in which they are acted out and stand in the table."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from tests.chaos import (
    broker_faults,
    company_faults,
    frozen_faults,
    life_faults,
    maintenance_faults,
    network_faults,
    process_faults,
    publisher_faults,
    sender_faults,
    standby_faults,
)
from tests.chaos.brokers import NODES
from tests.chaos.stage import Scenario


@dataclass(frozen=True)
class Entry:
    """A fault in the words of the table, and who acts it out."""

    fault: str
    scenario: Scenario
    nodes: tuple[int, ...] = NODES
    properties: Mapping[str, str] = field(default_factory=dict)
    """Kafka's, beyond the usual."""
    may_tear: bool = False
    """Whether a request can reach a broker late. Nothing else excuses a void decision."""


_IDLE = {"connections.max.idle.ms": str(int(life_faults.IDLE_S * 1000))}
_FORGETS = {
    "transactional.id.expiration.ms": str(life_faults.FORGOTTEN_AFTER_S * 1000),
    "transaction.remove.expired.transaction.cleanup.interval.ms": "1000",
}


SCENARIOS: dict[str, Entry] = {
    "leader": Entry("broker: `kill -9` of a partition leader", broker_faults.kill_a_leader),
    "coordinator-before": Entry(
        "broker: `kill -9` of the transaction coordinator before a commit",
        broker_faults.kill_the_coordinator_before_the_commit,
    ),
    "coordinator-mid": Entry(
        "broker: `kill -9` of the transaction coordinator during a commit",
        broker_faults.kill_the_coordinator_in_mid_commit,
    ),
    "controller": Entry("broker: `kill -9` of the controller", broker_faults.kill_the_controller),
    "rolling-brokers": Entry("broker: rolling restart of all three", broker_faults.rolling_restart_of_brokers),
    "min-insync": Entry("broker: two of three killed, below min.insync.replicas", broker_faults.below_min_insync),
    "broker-clock": Entry("broker: one clock is an hour ahead", broker_faults.a_broker_with_a_wrong_clock),
    "full-disk": Entry("broker: one disk is full", broker_faults.a_full_disk),
    "slow-disk": Entry("broker: one disk is slow", broker_faults.a_slow_disk),
    "schemas-away": Entry("broker: the only copy of `schemas` is away", broker_faults.the_schemas_are_away),
    "slow": Entry("network: slow", network_faults.a_slow_network),
    "silent": Entry("network: silent for longer than both timeouts", network_faults.a_silent_network),
    "cut": Entry("network: every connection cut", network_faults.cut_connections),
    "commit-held": Entry("network: the answer to a commit 2 s late", network_faults.commit_answer_held),
    "commit-held-long": Entry("network: the answer to a commit 8 s late", network_faults.commit_answer_held_longer),
    "commit-cut": Entry("network: cut before the answer to a commit", network_faults.commit_cut_before_its_answer),
    "commit-late": Entry(
        "network: cut, and the commit reaches the broker 0.25 s later", network_faults.commit_comes_late
    ),
    "commit-very-late": Entry(
        "network: cut, and the commit reaches the broker 4 s later", network_faults.commit_comes_very_late
    ),
    "offsets-cut": Entry("network: cut before the answer to the offsets", network_faults.offsets_cut),
    "offsets-late": Entry("network: cut, and the offsets reach the broker 1 s later", network_faults.offsets_late),
    "adding-offsets-cut": Entry("network: cut before the answer to AddOffsetsToTxn", network_faults.adding_offsets_cut),
    "decisions-cut": Entry("network: cut before the answer to a batch of decisions", network_faults.decisions_cut),
    "decisions-late": Entry(
        "network: cut, and a batch of decisions reaches the broker 1 s later", network_faults.decisions_late
    ),
    "start-cut": Entry("network: cut before the answer to InitProducerId", network_faults.start_cut),
    "start-late": Entry("network: cut, and InitProducerId reaches the broker 1 s later", network_faults.start_late),
    "join-late": Entry("network: cut, and JoinGroup reaches the broker 15 s later", network_faults.join_late),
    "commit-held-on-its-way": Entry(
        "network: holds a commit for 1, 11 and 70 s on its way to the broker", life_faults.commit_held
    ),
    "adding-offsets-held": Entry(
        "network: holds AddOffsetsToTxn for 1, 11 and 70 s on its way to the broker", life_faults.adding_offsets_held
    ),
    "decisions-held": Entry(
        "network: holds a batch of decisions for 1, 11 and 70 s on its way to the broker", life_faults.decisions_held
    ),
    "fetch-held": Entry("network: holds the answer to a fetch for 1, 11 and 70 s", life_faults.fetch_answer_held),
    "fetch-refused": Entry("broker: answers fetches with UNKNOWN_SERVER_ERROR", life_faults.fetches_refused),
    "idle-proxy": Entry(
        "network: closes connections that are idle for 5 s", life_faults.idle_connections_closed_by_a_proxy
    ),
    "idle-broker": Entry(
        "broker: closes connections that are idle for 5 s",
        life_faults.idle_connections_closed_by_brokers,
        properties=_IDLE,
    ),
    "forgotten-id": Entry(
        "cluster: forgets a transactional id that is not used for 20 s",
        life_faults.transactional_id_expires,
        properties=_FORGETS,
    ),
    "restarts": Entry("broker: restarts a hundred times or more", maintenance_faults.restarts),
    "clock-back": Entry("broker: its clock steps back ten minutes", maintenance_faults.a_clock_that_steps_back),
    "frozen": Entry("broker: the transaction coordinator stands still", maintenance_faults.a_frozen_coordinator),
    "frozen-follower": Entry(
        "broker: the follower of `results` in the processor's `client.rack` stands still",
        frozen_faults.a_frozen_follower,
        properties=frozen_faults.PROPERTIES,
    ),
    "frozen-leader": Entry(
        "broker: the leader of `results` stands still",
        frozen_faults.a_frozen_leader,
        properties=frozen_faults.PROPERTIES,
    ),
    "frozen-readers": Entry(
        "broker: the leader of a plain consumer and of a Faust app stands still",
        frozen_faults.a_frozen_leader_of_readers,
        properties=frozen_faults.PROPERTIES,
    ),
    "coordinator-gone": Entry("broker: the group coordinator leaves", maintenance_faults.the_group_coordinator_leaves),
    "new-address": Entry("broker: comes back under another address", maintenance_faults.new_addresses),
    "all-down": Entry("cluster: `kill -9` of all brokers", maintenance_faults.all_brokers_killed),
    "reassigned": Entry("cluster: partitions move to other brokers", maintenance_faults.partitions_move),
    "more-partitions": Entry("cluster: partitions are added", maintenance_faults.partitions_are_added),
    "rights": Entry("cluster: rights taken away and given back", life_faults.rights_taken),
    "quota": Entry("cluster: a producer quota of 64 KiB/s, and a backlog", company_faults.a_quota),
    "silent-drop": Entry(
        "network: forgets connections that are idle for 30 s", company_faults.idle_connections_dropped
    ),
    "1-mib": Entry("cluster: limits messages to 1 MiB", company_faults.a_limit_of_1_mib),
    "kill-steps": Entry("process: `kill -9` at each step of the loop", process_faults.kill_at_each_step),
    "kill": Entry("process: `kill -9` at any moment", process_faults.kill_without_warning),
    "stop-before-offsets": Entry(
        "process: SIGSTOP past both timeouts just before send_offsets", process_faults.suspended_before_the_offsets
    ),
    "stop-after-offsets": Entry(
        "process: SIGSTOP past both timeouts just after send_offsets", process_faults.suspended_after_the_offsets
    ),
    "rolling-workers": Entry("process: rolling restart of three slots", process_faults.rolling_restart_of_workers),
    "come-and-go": Entry(
        "process: a worker joins and leaves every few seconds", process_faults.workers_that_come_and_go
    ),
    "twins": Entry("process: two runs with the same slots", process_faults.two_runs_with_one_slot),
    "clock": Entry("process: its clock jumps an hour forward and back", process_faults.a_clock_that_jumps),
    "publishers": Entry(
        "one broker; process: `kill -9` and SIGSTOP of two publishers and the archiver",
        publisher_faults.publishers_and_the_archiver,
        nodes=NODES[:1],
    ),
    "publisher-shards": Entry(
        "one broker; process: `kill -9` and SIGSTOP of the publisher's shards while their number changes",
        publisher_faults.shards_that_change,
        nodes=NODES[:1],
    ),
    "publisher-backlog": Entry(
        "one broker; process: `kill -9` of the active publisher while the standby has a backlog",
        publisher_faults.failovers_in_a_backlog,
        nodes=NODES[:1],
    ),
    "twice": Entry(
        "sender: sends its events again after a leader change", sender_faults.said_twice_through_a_leader_change
    ),
    "turn-again": Entry(
        "sender: sends forgotten calls again",
        sender_faults.a_turn_that_is_sent_again_when_it_was_forgotten,
    ),
    "newer-schema": Entry("sender: an enum symbol from a newer schema", sender_faults.a_newer_schema),
    "dead-sender": Entry("sender: dies inside a transaction on `results`", sender_faults.dies_in_a_transaction),
    "open-sender": Entry("sender: always has a transaction open on `results`", sender_faults.always_in_a_transaction),
    "5-mb": Entry("sender: a body of 5 MB", sender_faults.a_body_of_5_mb),
}

_DELAYING = (
    *("slow-disk", "silent", "frozen", "frozen-follower", "frozen-leader", "frozen-readers"),
    *("commit-late", "commit-very-late", "offsets-late", "decisions-late", "start-late"),
    *("commit-held-on-its-way", "adding-offsets-held", "decisions-held"),
)
SCENARIOS |= {name: replace(SCENARIOS[name], may_tear=True) for name in _DELAYING}

_STANDBY_FAULTS: dict[str, tuple[str, Callable[..., str]]] = {
    "rolling": ("rolling restart of three workers", standby_faults.rolling_restart),
    "zombie": ("a zombie that has sent nothing yet", partial(standby_faults.zombie, point="begin")),
    "zombie-open": ("a zombie with an open transaction", partial(standby_faults.zombie, point="commit")),
    "torn": ("torn decisions, and a torn table", standby_faults.torn_transactions),
    "tombstones": ("compaction removes tombstones that one has missed", standby_faults.missed_tombstones),
    "broker": ("`kill -9` of an owner and of its table's leader", standby_faults.broker_and_owner_killed),
    "acls": ("ACLs are revoked", standby_faults.acls_revoked),
}
SCENARIOS |= {
    f"standby-{name}{suffix}": Entry(
        f"standbys {place}: {fault}",
        partial(scenario, on_disk=bool(suffix)),
        properties=standby_faults.PROPERTIES,
        may_tear=name == "torn",
    )
    for suffix, place in (("", "in memory"), ("-disk", "on disk"))
    for name, (fault, scenario) in _STANDBY_FAULTS.items()
}
SCENARIOS |= {
    f"standby-{name}": replace(
        SCENARIOS[name],
        fault=f"standbys; {SCENARIOS[name].fault}",
        scenario=standby_faults.with_standbys(SCENARIOS[name].scenario),
        properties=standby_faults.PROPERTIES,
    )
    for name in (
        *("come-and-go", "twins", "kill", "stop-after-offsets", "commit-late", "cut", "silent"),
        *("coordinator-mid", "coordinator-gone", "rolling-brokers", "all-down", "more-partitions"),
    )
}

_ALSO_ON_ONE_BROKER = (
    "commit-held-on-its-way",
    "adding-offsets-held",
    "decisions-held",
    "fetch-held",
    "fetch-refused",
    "idle-proxy",
    "rights",
    "restarts",
    "clock-back",
    "idle-broker",
    "forgotten-id",
)
SCENARIOS |= {
    f"{name}-alone": replace(SCENARIOS[name], fault=f"one broker; {SCENARIOS[name].fault}", nodes=NODES[:1])
    for name in _ALSO_ON_ONE_BROKER
}
