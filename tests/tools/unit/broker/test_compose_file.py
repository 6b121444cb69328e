"""docker-compose.yml says again what the code says: the two must not drift apart."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from epochfence.broker.configuration import SINGLE_NODE_PROPERTIES
from epochfence.broker.docker import OFFICIAL_IMAGE

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    loaded: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
    return loaded


def test_the_broker_is_the_pinned_official_image(services: dict[str, Any]) -> None:
    assert services["kafka"]["image"] == f"${{EPOCHFENCE_KAFKA_IMAGE:-{OFFICIAL_IMAGE}}}"


def test_no_port_is_open_to_another_machine(services: dict[str, Any]) -> None:
    ports = [port for service in services.values() for port in service.get("ports", [])]
    assert ports
    assert all(port.startswith("127.0.0.1:") for port in ports)


@pytest.mark.parametrize(
    "option",
    [
        "auto.create.topics.enable",
        "default.replication.factor",
        "group.initial.rebalance.delay.ms",
        "offsets.topic.replication.factor",
        "share.coordinator.state.topic.min.isr",
        "share.coordinator.state.topic.replication.factor",
        "transaction.state.log.min.isr",
        "transaction.state.log.replication.factor",
    ],
)
def test_the_broker_has_the_options_of_the_local_one(services: dict[str, Any], option: str) -> None:
    variable = f"KAFKA_{option.upper().replace('.', '_')}"
    assert str(services["kafka"]["environment"][variable]) == SINGLE_NODE_PROPERTIES[option]


def test_the_processor_waits_for_the_topics_and_the_topics_for_the_broker(services: dict[str, Any]) -> None:
    assert services["topics"]["depends_on"] == {"kafka": {"condition": "service_healthy"}}
    assert services["processor"]["depends_on"]["topics"] == {"condition": "service_completed_successfully"}


def test_one_default_service_builds_the_image_and_its_other_users_wait_for_it(services: dict[str, Any]) -> None:
    default = [name for name, service in services.items() if "profiles" not in service]
    assert default == ["kafka", "topics", "processor", "publisher", "backup"]
    assert [name for name, service in services.items() if "build" in service] == ["topics"]
    for name, service in services.items():
        if service["image"] == services["topics"]["image"]:
            assert service["read_only"]
            assert name == "topics" or "topics" in service["depends_on"]


def test_the_console_has_no_default_password(services: dict[str, Any]) -> None:
    assert services["console"]["environment"]["EPOCHFENCE_CONSOLE_TOKEN"] == "${EPOCHFENCE_CONSOLE_TOKEN:-}"


def test_the_mounted_files_exist_and_prometheus_scrapes_the_ports_that_are_served(services: dict[str, Any]) -> None:
    sources = [volume.split(":")[0] for service in services.values() for volume in service.get("volumes", [])]
    assert all((ROOT / source).is_file() for source in sources if source.startswith("."))
    jobs = yaml.safe_load((ROOT / "docker/monitoring/prometheus.yaml").read_text())["scrape_configs"]
    targets = dict(target.split(":") for job in jobs for target in job["static_configs"][0]["targets"])
    for name in ("processor", "publisher", "backup"):
        assert services[name]["command"][-2:] == ["--metrics-address", f"0.0.0.0:{targets[name]}"]
