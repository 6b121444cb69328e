"""Kafka's own console consumer and Kafka Connect, from the jars that Maven resolves."""

import os
import subprocess
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from epochfence.broker.java import find_java, find_maven
from epochfence.errors import UsageError
from tests.support.processes.verbs import ROOT
from tests.support.servers.cluster import skip_or_fail
from tests.support.servers.ports import free_port

POM = ROOT / "tests/support/java/tools/pom.xml"
BUILD_CLASS_PATH = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath"


@cache
def java_command():
    """Java with the tools on its class path."""
    try:
        java, maven = find_java(), find_maven()
    except UsageError as error:
        skip_or_fail(str(error))
    with tempfile.TemporaryDirectory() as folder:
        listed = Path(folder) / "class-path"
        command = [maven, "-B", "-q", "-ntp", "-f", POM, BUILD_CLASS_PATH, f"-Dmdep.outputFile={listed}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
        if done.returncode != 0:
            skip_or_fail(f"Maven could not fetch Kafka's tools: {done.stdout.strip()[-500:]}")
        return (java, "-Xmx256m", "-cp", listed.read_text().strip(os.pathsep + "\n"))


def console_consumer():
    """The command that the script `kafka-console-consumer` runs."""
    return [*java_command(), "org.apache.kafka.tools.consumer.ConsoleConsumer"]


@contextmanager
def connect_standalone(bootstrap, connector_properties, folder):
    """Run a worker with one connector. Its output goes to connect.log in the folder."""
    worker = {
        "bootstrap.servers": bootstrap,
        "listeners": f"http://127.0.0.1:{free_port()}",
        "offset.storage.file.filename": folder / "connect.offsets",
        "offset.flush.interval.ms": 500,
        "plugin.discovery": "service_load",  # a scan of the class path takes many seconds
        "key.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
        "value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
    }
    (folder / "worker.properties").write_text("".join(f"{name}={value}\n" for name, value in worker.items()))
    (folder / "connector.properties").write_text(connector_properties)
    main = ["org.apache.kafka.connect.cli.ConnectStandalone", "worker.properties", "connector.properties"]
    with (
        (folder / "connect.log").open("wb") as log,
        subprocess.Popen([*java_command(), *main], cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
