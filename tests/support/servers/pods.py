"""Runs the pods of docker/kubernetes as local processes, with their arguments, variables, mounts and probes."""

import json
import re
import subprocess

import yaml

from tests.support.processes.status import get
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.servers.ports import free_port_pair

FOLDER = ROOT / "docker/kubernetes"
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
RESOURCES = [one for name in KUSTOMIZATION["resources"] for one in yaml.safe_load_all((FOLDER / name).read_text())]
WORKLOADS = {one["metadata"]["name"]: one["spec"] for one in RESOURCES if "template" in one["spec"]}


def config_maps_and_secrets(broker, seaweed):
    """The files of each, by its name, as the guide has its reader make them for a secure broker."""
    (generated,) = KUSTOMIZATION["configMapGenerator"]
    (file,) = generated["files"]
    stored = {generated["name"]: {file: (FOLDER / file).read_text().replace("kafka.example:9093", broker.bootstrap)}}
    for role in ("admin", "processor", "publisher", "backup"):
        kafka = broker.settings(role).kafka
        credentials = {name: kafka[name] for name in ("sasl.username", "sasl.password")}
        stored[f"epochfence-{role}"] = {"kafka.json": json.dumps(credentials) + "\n"}
    stored["epochfence-kafka-ca"] = {"ca.crt": (broker.directory / kafka["ssl.ca.location"]).read_text()}
    stored["epochfence-backup-store"] = {"BACKUP_LOCATION": seaweed.create_url(), **seaweed.variables}
    return stored


class Pod:
    """A context manager. The pod's mounts lie below `directory`, and its port is a free one on the loopback address."""

    def __init__(self, workload, number, stored, directory):
        self.name = f"{workload}-{number}"
        self._number = number
        self.port = free_port_pair()
        self._spec = WORKLOADS[workload]
        (self._container,) = self._spec["template"]["spec"]["containers"]
        self._stored = stored
        self._root = directory / self.name

    def __enter__(self):
        self._mount()
        variables = {one["name"]: self._value_of(one) for one in self._container["env"]}
        for source in self._container.get("envFrom", []):
            variables |= self._stored[source["secretRef"]["name"]]
        arguments = (re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], one) for one in self._container["args"])
        command = command_line(*map(self._localized, arguments))
        self.process = subprocess.Popen(command, env=environment() | variables, cwd=self._root)
        return self

    def __exit__(self, *_):
        self.process.terminate()
        try:
            assert self.process.wait(self._spec["template"]["spec"].get("terminationGracePeriodSeconds", 30)) == 0
        finally:
            self.process.kill()

    def passes(self, probe):
        assert self.process.poll() is None, f"{self.name} has ended"
        request = self._container[f"{probe}Probe"]["httpGet"]
        assert [request["port"]] == [port["name"] for port in self._container["ports"]]
        return get(self.port, request["path"])[0] == 200

    def _mount(self):
        volumes = {claim["metadata"]["name"]: {} for claim in self._spec.get("volumeClaimTemplates", [])}
        for volume in self._spec["template"]["spec"]["volumes"]:
            source = volume.get("configMap", {}).get("name") or volume.get("secret", {}).get("secretName")
            volumes[volume["name"]] = self._stored[source] if source else {}
        for mount in self._container["volumeMounts"]:
            folder = self._root / mount["mountPath"].lstrip("/")
            folder.mkdir(parents=True)
            for name, text in volumes[mount["name"]].items():
                (folder / name).write_text(self._localized(text))

    def _value_of(self, variable):
        match variable:
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return self._stored[name][key]
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return self.name
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['apps.kubernetes.io/pod-index']"}}}:
                return str(self._number)
        return self._localized(variable["value"])

    def _localized(self, text):
        for port in self._container.get("ports", []):
            text = text.replace(f"0.0.0.0:{port['containerPort']}", f"127.0.0.1:{self.port}")
        assert "0.0.0.0" not in text, "the container does not declare this port"
        paths = "|".join(mount["mountPath"] for mount in self._container["volumeMounts"])
        return re.sub(f'(?:^|(?<="))({paths})/', lambda found: f"{self._root}{found[0]}", text)
