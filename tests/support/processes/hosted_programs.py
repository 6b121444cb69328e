"""Runs the manual's programs for web servers and workers, beside a mock warehouse."""

import shutil
import subprocess
import sys
from contextlib import contextmanager

from tests.support.logs.file_log import address
from tests.support.markdown import named_programs
from tests.support.processes.verbs import ROOT, environment
from tests.support.waiting import until

WAREHOUSE = """
import hashlib, pathlib

def _file(key, depot):
    return pathlib.Path("shipped", depot + hashlib.sha256(key.encode()).hexdigest())

def send(key, parcel, depot="north"):
    if parcel == "lost":  # the test lets this request land later
        pathlib.Path("request.new").write_text(str(_file(key, depot)))
        pathlib.Path("request.new").rename("request")
        raise TimeoutError
    _file(key, depot).write_text(parcel)

def cancel(key, depot="north"):
    _file(key, depot).unlink(missing_ok=True)
    pathlib.Path("cancelled").touch()
"""


def programs_of(page):
    return named_programs((ROOT / "docs" / page).read_text())


class Host:
    def __init__(self, folder):
        self.folder = folder
        self.variables = environment() | {"EPOCHFENCE_LOG": address(folder), "IPYTHONDIR": str(folder)}
        (folder / "shipped").mkdir()
        self.write(programs_of("guides/hosts.md") | {"warehouse.py": WAREHOUSE})

    def write(self, programs):
        # Python would keep the bytecode of a file that was rewritten within a second at the same size.
        shutil.rmtree(self.folder / "__pycache__", ignore_errors=True)
        for name, code in programs.items():
            (self.folder / name).write_text(code)

    def run(self, *words):
        command = [sys.executable, *words]
        return subprocess.run(command, cwd=self.folder, env=self.variables, capture_output=True, text=True, timeout=200)

    @contextmanager
    def serving(self, *words):
        with (self.folder / "server.log").open("w") as log:
            server = subprocess.Popen(
                [sys.executable, *words], cwd=self.folder, env=self.variables, stdout=log, stderr=log
            )
        try:
            yield server
        finally:
            server.terminate()
            server.wait(120)

    @property
    def logged(self):
        return (self.folder / "server.log").read_text()

    @property
    def shipped(self):
        return sorted(file.read_text() for file in (self.folder / "shipped").iterdir())

    def land_the_lost_request(self):
        """It lands after the first undo, so only the last undo can remove it."""
        until(lambda: (self.folder / "request").exists() and (self.folder / "cancelled").exists(), "the first undo")
        (self.folder / (self.folder / "request").read_text()).write_text("lost")
