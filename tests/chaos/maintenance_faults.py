"""Brokers restart, hang, leave and move, while the processor and all kinds of clients work."""

import json
import random
import time

from epochfence.audit import TimeRange, open_cluster, read_decisions
from epochfence.clients import Committed, blocking
from epochfence.log.topics import CALL_TOPICS
from epochfence.settings import load_settings
from tests.chaos.brokers import faked_clock
from tests.chaos.stage import PARTITIONS, Stage
from tests.chaos.users import at_work
from tests.support.processes.verbs import run_verb

RESTARTS = 100
BEHIND_MINUTES = 10


def restarts(stage: Stage) -> str:
    """At a random moment a broker gets SIGTERM, and is started again. On three brokers this lasts an hour at least."""
    chance, began_s, made = random.Random(RESTARTS), time.monotonic(), 0
    until_s = began_s + (3600 if len(stage.brokers.nodes) > 1 else 0)
    with at_work(stage) as users:
        while made < RESTARTS or time.monotonic() < until_s:
            time.sleep(chance.random())  # the random moment, and no wait for anything
            node = chance.choice(stage.brokers.nodes)
            stage.brokers.stop(node)
            stage.brokers.start(node)
            users.work_again()
            made += 1
    return f"{made} in {(time.monotonic() - began_s) / 60:.0f} minutes; {users.told}"


def a_clock_that_steps_back(stage: Stage) -> str:
    """The leader of decisions restarts with a slower clock. A range of time must have the decisions that it dates."""
    brokers, began_ms = stage.brokers, time.time_ns() // 1_000_000
    node = brokers.leader_of(stage.topic("decisions"), 0)
    with at_work(stage) as users:
        for clock in (faked_clock(f"-{BEHIND_MINUTES}m"), []):
            brokers.stop(node)
            brokers.start(node, clock)
            brokers.elect_preferred()
            stage.until(lambda: brokers.leader_of(stage.topic("decisions"), 0) == node, "the broker leads again")
            users.work_again(by_arrival=True)
            stage.decided_more(100)
    archive = open_cluster(
        load_settings(bootstrap_servers=brokers.bootstrap_servers, topic_prefix=stage.sandbox.prefix)
    )
    within = TimeRange(began_ms - BEHIND_MINUTES * 60_000, began_ms)
    behind = [one for number in range(PARTITIONS) for one in read_decisions(archive, number)]
    behind = [one for one in behind if one.timestamp_ms < began_ms]
    where = ["--bootstrap-servers", brokers.bootstrap_servers, "--prefix", stage.sandbox.prefix]
    said = run_verb("audit", "report", *where, "--json", f"--since={within.since_ms}", f"--until={within.until_ms}")
    assert json.loads(said.stdout)["decisions"] == len(behind) > 0, said.stderr
    return f"`audit report` found all {len(behind)} decisions of that time"


def a_frozen_coordinator(stage: Stage) -> str:
    """A broker answers nothing and closes no connection. Later it continues with what it knew before."""
    with at_work(stage) as users:
        with stage.brokers.frozen(stage.brokers.coordinator_of(f"{stage.sandbox.prefix}main-0")):
            stage.until(stage.brokers.misses_one, "the cluster has given the broker up")
            users.work_again()
        stage.brokers.wait_whole()
        users.work_again()
    return f"measured from its removal by the cluster; {users.told}"


def the_group_coordinator_leaves(stage: Stage) -> str:
    """librdkafka keeps a coordinator that has left the cluster (confluentinc/librdkafka#5511)."""
    with at_work(stage) as users:
        stage.brokers.stop(stage.brokers.coordinator_of(f"{stage.sandbox.prefix}processor", "__consumer_offsets"))
        users.work_again()
    return users.told


def new_addresses(stage: Stage) -> str:
    """Two brokers keep their ids and get other addresses, as pods do (confluentinc/librdkafka#2841)."""
    with at_work(stage) as users:
        for node in stage.brokers.nodes[1:]:
            stage.brokers.stop(node)
            stage.brokers.move(node)
            stage.brokers.start(node)
            stage.brokers.elect_preferred()
            users.work_again()
    return users.told


def all_brokers_killed(stage: Stage) -> str:
    """The whole cluster ends at once and starts again (confluentinc/librdkafka#3082)."""
    with at_work(stage) as users:
        stage.brokers.end()
        for node in stage.brokers.nodes:
            stage.brokers.launch(node)
        stage.brokers.wait_whole()
        users.work_again()
    return f"measured from their return; {users.told}"


def partitions_move(stage: Stage) -> str:
    """Each leader loses its copy of the partition, so clients ask the wrong broker (confluentinc/librdkafka#3399)."""
    with at_work(stage) as users:
        for topic in map(stage.topic, ("decisions", "tool-calls", "results", "epoch-table")):
            for number in range(PARTITIONS):
                leader = stage.brokers.leader_of(topic, number)
                stage.brokers.keep_copies(topic, number, [node for node in stage.brokers.nodes if node != leader])
            users.work_again()
    return users.told


def partitions_are_added(stage: Stage) -> str:
    """First one topic grows, and then all. Each time a processor joins, and a new client repeats the finished calls."""
    settings = load_settings(bootstrap_servers=stage.brokers.bootstrap_servers, topic_prefix=stage.sandbox.prefix)
    repeated = 0
    with at_work(stage) as users:
        for names, count in ((["tool-calls"], PARTITIONS + 1), ([*CALL_TOPICS, "schemas"], 2 * PARTITIONS)):
            for name in names:
                stage.sandbox.add_partitions(name, count)
            stage.processor(slot=f"after-{count}")
            users.work_again()
            with blocking.connect(settings) as connection, blocking.Planner(connection) as planner:
                for call_id in sorted(users.committed.copy())[:20]:
                    assert isinstance(planner.call("quick", call_id=call_id, timeout_ms=600_000), Committed)
                    repeated += 1
    return f"none of {repeated} repeated calls ran again; {users.told}"
