"""`epochfence serve` as a process, and a backend in Node that keeps its own ledger."""

import os
import subprocess
import time
from contextlib import suppress

import httpx

from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.waiting import until

TOKEN = "a-token-of-the-tests"


class Served:
    """One replica. `port` 0 takes a free one, which a restart keeps."""

    def __init__(self, config, *options, port=0, **variables):
        self.port = port
        self._config, self._options = config, options
        self._variables = environment() | {"EPOCHFENCE_HTTP_TOKEN": TOKEN, "EPOCHFENCE_METRICS_ADDRESS": ""} | variables
        self._log = config.with_name(f"serve-{time.monotonic_ns()}.log")

    def __enter__(self):
        self.start()
        self.client = httpx.Client(
            base_url=self.url, headers={"Authorization": f"Bearer {TOKEN}"}, timeout=90, trust_env=False
        )
        return self

    def __exit__(self, *_):
        self.client.close()
        self.kill()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    @property
    def output(self):
        return self._log.read_text()

    def start(self):
        command = command_line("serve", str(self._config), "--listen", f"127.0.0.1:{self.port}", *self._options)
        with self._log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=self._variables, text=True)
        line = self.process.stdout.readline()
        assert line.startswith("serving "), self.output
        self.port = int(line.rpartition(":")[2])

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def put(self, call_id, tool="book", headers=None, tenant=None, timeout_ms=None, **arguments):
        body = {"tool": tool, "arguments": arguments, "tenant": tenant, "timeout_ms": timeout_ms}
        return self.client.put(f"/v1/calls/{call_id}", json=body, headers=headers)

    def settle(self, call_id, **query):
        return self.client.get(f"/v1/calls/{call_id}", params={"wait_ms": 60_000, **query}).json()


class Backend:
    """tests/support/node/serve/backend.mjs, whose first lines say how an argument chooses a fault."""

    def __init__(self, folder):
        self.port = 0
        self._ledger = folder / "backend.jsonl"

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def start(self):
        command = ["node", str(ROOT / "tests/support/node/serve/backend.mjs"), str(self._ledger), str(self.port)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ, text=True)
        self.port = int(self.process.stdout.readline())

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def read(self, what="ledger"):
        return httpx.get(f"{self.url}/{what}", trust_env=False).json()

    def list_requests(self, path, order):
        return [line for line in self.read() if line.get("path") == path and line["order"] == order]

    def wait_for_request(self, path, order):
        until(lambda: self.list_requests(path, order), f"{path} for {order}")

    def list_effects(self):
        return sorted(self.read("effects"))

    def release(self):
        with suppress(httpx.TransportError):
            self.read("release")

    def write_config(self, path, *, timeout_s=60, settle_s=60, head=""):
        """`book` has an undo, `mail` has none, and `pay` is idempotent."""
        common = f'url = "{self.url}/book"\ntimeout_s = {timeout_s}\nsettle_s = {settle_s}\nno_effect = [409]\n'
        undo = f'undo_url = "{self.url}/unbook"\n'
        tables = {"book": undo, "mail": "undo_url = false\n", "pay": "undo_url = false\nidempotent = true\n"}
        path.write_text(head + "".join(f"\n[tools.{name}]\n{common}{rest}" for name, rest in tables.items()))
        return path
