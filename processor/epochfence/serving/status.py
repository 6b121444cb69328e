"""The probes and metrics of `epochfence serve`."""

from collections import Counter
from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from epochfence.operations.status_endpoint import LoopStatus

DEFAULT_ADDRESS = "127.0.0.1:9461"
_STUCK_AFTER_S = 60.0


class ServerStatus(LoopStatus):
    def __init__(self) -> None:
        super().__init__(_STUCK_AFTER_S)
        self.find_problem: Callable[[], str | None] = lambda: "it is starting"
        self.waiting_requests = 0
        self.responses = Counter[int]()
        self.tool_requests = Counter[tuple[str, str, str]]()
        """By tool, "run" or "undo", and how the request ended."""

    def list_problems(self) -> list[str]:
        problem = self.find_problem()
        return [] if problem is None else [problem]

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily("epochfence_serve_ready", "1 if the log answers.", float(not self.list_problems()))
        yield GaugeMetricFamily("epochfence_serve_waiting_requests", "Planners' open requests.", self.waiting_requests)
        responses = CounterMetricFamily("epochfence_serve_responses", "Responses to planners.", labels=["status"])
        for status, count in self.responses.copy().items():
            responses.add_metric([str(status)], count)
        yield responses
        labels = ["tool", "kind", "result"]
        requests = CounterMetricFamily("epochfence_serve_tool_requests", "Runs of tools and undos.", labels=labels)
        for values, count in self.tool_requests.copy().items():
            requests.add_metric(values, count)
        yield requests
