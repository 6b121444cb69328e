"""Two replicas of `epochfence publish --decisions`, each of this version or of a released one."""

import json
import subprocess
import sys
from contextlib import ExitStack

from tests.support.processes.status import get
from tests.support.processes.verbs import run_verb
from tests.support.servers.ports import free_port_pair
from tests.support.waiting import until


class Publishers(ExitStack):
    def __init__(self, sandbox):
        super().__init__()
        self._sandbox = sandbox
        self.where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": sandbox.bootstrap, "EPOCHFENCE_TOPIC_PREFIX": sandbox.prefix}
        self._first_port = free_port_pair()
        self._processes = {}

    def restart(self, index, variables):
        """As a rolling restart does: keep the state file, and wait until the replica is ready."""
        if old := self._processes.get(index):
            old.terminate()
            assert old.wait(60) == 0
        folder = self._sandbox.directory / f"publisher-{index}"  # without the sandbox's settings
        folder.mkdir(exist_ok=True)
        port = self._first_port + index
        options = "--decisions", "--state", "state", "--metrics-address", f"127.0.0.1:{port}"
        with (folder / "log").open("a") as log:
            command = [sys.executable, "-m", "epochfence", "publish", *options]
            process = subprocess.Popen(command, env=variables | self.where, cwd=folder, stdout=log, stderr=log)
        self._processes[index] = self.enter_context(process)
        self.callback(process.kill)
        until(lambda: get(port, "/ready")[0] == 200, "the publisher is ready", 120)

    def _read(self, topic):
        return [json.loads(record.value) for partition in self._sandbox.read(topic) for record in partition]

    def _run(self, *command):
        where = "--bootstrap-servers", self._sandbox.bootstrap, "--prefix", self._sandbox.prefix
        return [json.loads(line) for line in run_verb(*command, "--json", *where).stdout.splitlines()]

    def wait_until_equal_to_the_log(self):
        def list_outcomes(records):
            return {one["call_id"]: one["outcome"] for one in records if one["outcome"] != "running"}

        def are_equal():
            logged = list_outcomes(self._run("audit", "find", "--since", "1h", "--limit", "100000"))
            assert {"done", "undone"} <= set(logged.values())
            return list_outcomes(self._read("outcomes")) == logged

        def has_all_decisions():
            decided = {(one["call_id"], one["seq"]) for one in self._run("decisions") if one["call_id"] in call_ids}
            assert decided
            return decided <= {(one["call_id"], one["seq"]) for one in self._read("published-decisions")}

        until(are_equal, "the outcomes equal the log", 60)
        call_ids = {one["call_id"] for one in self._read("outcomes")}
        until(has_all_decisions, "the decisions are published", 60)
