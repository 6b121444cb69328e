"""Helpers for testing your own tools, agents and protocol clients (docs/guides/test-your-tools.md).

`unfenced` calls tools without a fence, `MemoryFence` injects faults into them, and `probe` checks their undos against a
test backend. `MemoryCluster` replaces Kafka, and `run` runs a test in virtual time:

    from epochfence.testing import MemoryCluster, run

    def test_a_slow_tool_is_compensated() -> None:
        async def scenario() -> None:
            cluster = MemoryCluster()
            async with cluster.connect() as connection, Planner(connection, "agent") as planner:
                ...
            assert cluster.prove().holds

        run(scenario())

`pytest_plugins = ["epochfence.testing.plugin"]` adds fixtures, among them a real broker in a container
(docs/clients/README.md).
"""

from typing import TYPE_CHECKING

from epochfence.public import make_lazy_exports
from epochfence.testing.probing.report import ProbeCheck, ProbeFinding, ProbeReport

if TYPE_CHECKING:
    from epochfence.testing.direct_calls import unfenced
    from epochfence.testing.endless_undos import UndoKeepsFailingError
    from epochfence.testing.memory import MemoryCluster, MemoryConnection
    from epochfence.testing.memory_fence import MemoryFence
    from epochfence.testing.probing.entry import probe, probe_blocking
    from epochfence.testing.real_cluster import RealCluster
    from epochfence.testing.traces import Checked, Trace
    from epochfence.testing.virtual_time import NothingWillComeError, VirtualClockWarning, VirtualTimeLoop, run
else:
    _EXPORTS_BY_MODULE = {
        "direct_calls": "unfenced",
        "endless_undos": "UndoKeepsFailingError",
        "memory": "MemoryCluster MemoryConnection",
        "memory_fence": "MemoryFence",
        "probing.entry": "probe probe_blocking",
        "real_cluster": "RealCluster",
        "traces": "Checked Trace",
        "virtual_time": "NothingWillComeError VirtualClockWarning VirtualTimeLoop run",
    }
    __getattr__, __dir__ = make_lazy_exports(__name__, _EXPORTS_BY_MODULE)

__all__ = [
    "Checked",
    "MemoryCluster",
    "MemoryConnection",
    "MemoryFence",
    "NothingWillComeError",
    "ProbeCheck",
    "ProbeFinding",
    "ProbeReport",
    "RealCluster",
    "Trace",
    "UndoKeepsFailingError",
    "VirtualClockWarning",
    "VirtualTimeLoop",
    "probe",
    "probe_blocking",
    "run",
    "unfenced",
]
