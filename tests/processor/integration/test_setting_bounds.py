"""Each program works at the lowest and at the highest values of the settings that reach librdkafka."""

import subprocess

import pytest

from epochfence.log.topics import CALL_TOPICS
from epochfence.settings import Settings
from tests.support.logs import builders
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.integration

SETTINGS = ("transaction_timeout_ms", "session_timeout_ms", "max_body_bytes")
COMMANDS = (
    "topics check",
    "publish --once --decisions --state state",
    "decisions",
    "audit verify",
    "audit export export",
    "archive archive --older-than 90d --apply",
)


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("side", ["ge", "le"])
def test_every_program_runs(cluster, prefix, tmp_path, side):
    def run(command):
        words = command_line(*command.split())
        done = subprocess.run(words, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"{command}: {done.stderr}"

    limits = {name: Settings.model_fields[name].metadata for name in SETTINGS}
    settings = {name: getattr(one, side) for name in SETTINGS for one in limits[name] if hasattr(one, side)}
    variables = environment() | {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers}
    variables["EPOCHFENCE_TOPIC_PREFIX"] = prefix
    with Sandbox(cluster, prefix, tmp_path, partitions=1, **settings) as sandbox:
        run("topics apply --partitions 1")
        sandbox.processor().start()
        sandbox.send(builders.timeout(1, call_id="cancelled"))
        sandbox.wait_decided(1)
        for command in COMMANDS:
            run(command)
        sandbox.stop_all()
        run("repair --apply")
        assert [record.key for part in sandbox.read("outcomes") for record in part] == [b"cancelled"]
        for name in CALL_TOPICS:
            sandbox.delete(name)
        run("topics apply --partitions 1")
        run("import export")
