"""What a processor says of itself over HTTP, read with Prometheus' own parser."""

import json
import urllib.error
import urllib.request
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from tests.support.processes.processor_process import RunningProcessor

ANY_PORT = ("--metrics-address", "127.0.0.1:0")
TIMEOUT_S = 10.0

Labels = tuple[str, ...]


def ports(processor: RunningProcessor) -> dict[str, int]:
    """The port of each slot, as its log says; of a slot that was started again, the newest."""
    told = {}
    for line in processor.stderr.read_text("utf-8").splitlines():
        if '"event": "serving"' in line:
            said = json.loads(line)
            told[str(said["slot"])] = int(said["port"])
    return told


def get(port: int, path: str) -> tuple[int, str]:
    """The status and the body of an answer. (0, "") where nobody listens."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError:
        return 0, ""


def asked(port: int, path: str) -> tuple[int, Any]:
    """The status and the JSON of an answer."""
    status, body = get(port, path)
    return status, json.loads(body) if body else None


def samples(port: int) -> dict[str, dict[Labels, float]]:
    """name -> the values of its labels, in the order of the labels' names -> value."""
    found: dict[str, dict[Labels, float]] = {}
    for family in text_string_to_metric_families(get(port, "/metrics")[1]):
        for sample in family.samples:
            labels = tuple(value for _, value in sorted(sample.labels.items()))
            found.setdefault(sample.name, {})[labels] = sample.value
    return found
