"""Prometheus metrics for an agent. Call counting starts when this module is imported."""

import os
from collections.abc import Iterator

from prometheus_client import Counter, Histogram
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from epochfence.agents.fence import Fence
from epochfence.agents.tool_options import OPEN_FENCES
from epochfence.calls.monitoring.measurement import OUTCOMES, RECORDERS, Measurement
from epochfence.stories.states import State

_PREFIX = "epochfence_agent_"
_AGENT_GAUGES = {
    "ready": "1 if the fence has loaded the log and can start calls, otherwise 0.",
    "log_age_seconds": "Time since the fence was last known to be caught up with the log.",
    "running_calls": "Calls waiting or running in this process, including aborted calls whose tools still run.",
}
_TOOL_GAUGES = {
    "pending_undos": "Calls being undone, excluding escalated ones. Covers all replicas: aggregate with max.",
    "oldest_pending_undo_age_seconds": "Age of the oldest pending undo in any replica, or 0 if there is none.",
    "escalated_calls": "Calls waiting for an operator. Covers all replicas: aggregate with max.",
}

_call_counter = Counter(
    f"{_PREFIX}calls", "Tool calls, by the outcome that the caller saw.", ["agent", "tool", "outcome"], registry=None
)
_overhead_histogram = Histogram(
    f"{_PREFIX}overhead_seconds",
    "Latency that the fence adds to a call that succeeds on its first attempt, including waits for resources.",
    ["agent", "tool"],
    registry=None,
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60),
)


def _record(measurement: Measurement) -> None:
    _call_counter.labels(measurement.agent, measurement.tool, measurement.outcome).inc()
    if measurement.overhead_s is not None:
        _overhead_histogram.labels(measurement.agent, measurement.tool).observe(measurement.overhead_s)


RECORDERS.append(_record)


class FenceCollector(Collector):
    """Collects the metrics of all fences of this process, including those that open later. A scrape does no I/O.

    Example:

        from prometheus_client import CollectorRegistry

        from epochfence import Fence
        from epochfence.agents.metrics import FenceCollector

        registry = CollectorRegistry()
        registry.register(FenceCollector())
        with Fence.start([], name="shop"):
            assert registry.get_sample_value("epochfence_agent_running_calls", {"agent": "shop"}) == 0
    """

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics."""
        gauges = {
            name: GaugeMetricFamily(_PREFIX + name, help_text, labels=labels)
            for help_by_name, labels in ((_AGENT_GAUGES, ["agent"]), (_TOOL_GAUGES, ["agent", "tool"]))
            for name, help_text in help_by_name.items()
        }
        for agent, fences in _group_open_fences().items():
            health_reports = [fence.health() for fence in fences]
            gauges["ready"].add_metric([agent], all(health.ready for health in health_reports))
            gauges["log_age_seconds"].add_metric([agent], max(health.log_age for health in health_reports))
            gauges["running_calls"].add_metric([agent], sum(health.running_calls for health in health_reports))
            for tool, ages_s in _collect_call_ages_s(fences, State.BEING_UNDONE).items():
                gauges["pending_undos"].add_metric([agent, tool], len(ages_s))
                gauges["oldest_pending_undo_age_seconds"].add_metric([agent, tool], max([0, *ages_s.values()]))
                for outcome in OUTCOMES:
                    # Create the series at 0, or PromQL's `increase` would miss the first call.
                    _call_counter.labels(agent, tool, outcome)
            for tool, ages_s in _collect_call_ages_s(fences, State.NEEDS_A_PERSON).items():
                gauges["escalated_calls"].add_metric([agent, tool], len(ages_s))
        yield from gauges.values()
        # In multiprocess mode, MultiProcessCollector already exports these.
        if "PROMETHEUS_MULTIPROC_DIR" not in os.environ:
            yield from _call_counter.collect()
            yield from _overhead_histogram.collect()


def _group_open_fences() -> dict[str, list[Fence]]:
    """Group this process's fences by agent name, so that no series is emitted twice."""
    by_name: dict[str, list[Fence]] = {}
    for fence in OPEN_FENCES.copy():
        if isinstance(fence, Fence) and fence._bridge.owner.is_current_process:
            by_name.setdefault(fence._bridge.runtime.log.source, []).append(fence)
    return by_name


def _collect_call_ages_s(fences: list[Fence], state: State) -> dict[str, dict[str, float]]:
    """Return {tool: {call_id: seconds spent in `state`}}."""
    ages_s: dict[str, dict[str, float]] = {tool: {} for fence in fences for tool in fence.tools}
    for fence in fences:
        now_ms = fence._bridge.runtime.log.now_ms()
        for call in fence._monitor.calls_in_state(state):
            tool = call.tool.removeprefix(fence._agent_prefix)
            ages_s.setdefault(tool, {})[call.call_id] = (now_ms - call.changed_at_ms) / 1000
    return ages_s
