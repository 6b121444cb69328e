"""Starts one or three brokers behind a proxy, and injects a fault."""

import shutil
import tempfile
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import MappingProxyType

from confluent_kafka import KafkaException

from epochfence.errors import EpochfenceError
from tests.chaos.brokers import NODES, Brokers
from tests.chaos.catalogue import Entry
from tests.chaos.proxy import Proxy
from tests.chaos.stage import PARTITIONS, Outcome, Stage, Watch
from tests.support.independent.log import LogError
from tests.support.servers.cluster import Cluster, unique_prefix
from tests.support.servers.sandbox import Sandbox


@contextmanager
def proxied_cluster(
    directory: Path, nodes: Sequence[int] = NODES, properties: Mapping[str, str] = MappingProxyType({})
) -> Iterator[tuple[Brokers, Proxy]]:
    """The cluster, whose every file is in `directory`, and the proxy."""
    with Proxy(nodes) as proxy, Brokers(directory, proxy.ports, properties) as brokers:
        proxy.targets.update({node: brokers.proxied_port(node) for node in nodes})
        yield brokers, proxy


def inject_fault(entry: Entry, brokers: Brokers, proxy: Proxy, seed: int) -> Outcome:
    """One fault on topics of its own. Afterwards the cluster is whole again."""
    prefix, directory = unique_prefix(), Path(tempfile.mkdtemp(prefix="epochfence-chaos-"))
    cluster = Cluster(brokers.bootstrap_servers, "brokers of its own")
    try:
        with ExitStack() as stack:
            stack.callback(_mend, brokers)
            sandbox = stack.enter_context(Sandbox(cluster, prefix, directory, partitions=PARTITIONS))
            sandbox.apply()
            watch = stack.enter_context(Watch(cluster.bootstrap_servers, prefix))
            stage = Stage(brokers, proxy, sandbox, sandbox.load(seed), watch)
            stack.callback(stage.let_go)
            remark = entry.scenario(stage)
            if entry.may_tear:  # the watch also counts void decisions, so `settle` would stop the processors too early
                stage.until(lambda: sandbox.sealed() >= stage.total, "all that was sent has a sealed decision")
            outcome = stage.outcome(entry.fault, stage.settle(), remark, may_tear=entry.may_tear)
    except (AssertionError, EpochfenceError, KafkaException, LogError, OSError) as error:
        traceback.print_exc()
        return Outcome(entry.fault, failed=(str(error).strip() or repr(error)).splitlines()[0])
    if outcome.ok:
        shutil.rmtree(directory)
    return outcome


def _mend(brokers: Brokers) -> None:
    for node in brokers.nodes:
        if not brokers.runs(node):
            brokers.launch(node)
    brokers.wait_whole()
