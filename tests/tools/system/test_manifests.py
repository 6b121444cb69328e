"""The manifests fit Kubernetes' schemas and each other. tests/tools/integration/test_deployment.py runs them."""

import pytest
import yaml
from kubernetes_validate import utils, validate

from tests.support.processes.verbs import ROOT
from tests.support.servers.pods import KUSTOMIZATION, RESOURCES, WORKLOADS


@pytest.mark.parametrize("resource", RESOURCES, ids=lambda one: f"{one['kind']}/{one['metadata']['name']}")
def test_a_resource_is_valid_and_selects_one_workload(resource):
    validate(resource, utils.latest_version(), strict=True)
    with pytest.raises(utils.ValidationError):
        validate(resource | {"spec": resource["spec"] | {"misspelt": 1}}, utils.latest_version(), strict=True)
    if selector := resource["spec"].get("selector"):
        labels = [workload["template"]["metadata"]["labels"] for workload in WORKLOADS.values()]
        assert labels.count(selector.get("matchLabels", selector)) == 1


@pytest.mark.parametrize("name", WORKLOADS)
def test_a_pod_runs_our_image_as_its_user(name):
    pod = WORKLOADS[name]["template"]["spec"]
    assert pod["containers"][0]["image"] == KUSTOMIZATION["images"][0]["name"]
    assert f"\nUSER {pod['securityContext']['runAsUser']}:" in (ROOT / "Dockerfile").read_text()


def test_the_optional_manifest_of_serve_is_valid_and_its_service_selects_its_pods():
    workload, service = yaml.safe_load_all((ROOT / "docker/kubernetes/serve.yaml").read_text())
    for resource in (workload, service):
        validate(resource, utils.latest_version(), strict=True)
    assert service["spec"]["selector"] == workload["spec"]["template"]["metadata"]["labels"]
