"""A processor whose store is on a volume that a test can fill, make read-only and mend."""

import json
import os
import signal
from pathlib import Path

from tests.chaos.preloaded import compiled
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.status import ANY_PORT, asked, ports, samples


class SickProcessor(RunningProcessor):
    """Without a `parent`, `failures` restarts a worker that has exited, as an outside restarter would."""

    def __init__(self, sandbox, *, parent=True):
        directory = sandbox.directory.resolve() / "sick"
        directory.mkdir()
        where = {"slot": "sick", "cwd": sandbox.directory, "parent": parent}
        super().__init__(sandbox.cluster, sandbox.prefix, directory, *ANY_PORT, **where)
        self.volume = directory / "volume"
        self.store = self.volume / f"{sandbox.prefix}@sick-0"
        self._has_parent = parent
        self._state = directory / "state"
        self._library = compiled("sick_volume", directory)
        sandbox.see_to(self)

    def environment(self):
        return super().environment() | {
            "EPOCHFENCE_STORE_DIRECTORY": str(self.volume),
            "LD_PRELOAD": str(self._library),
            "SICK_VOLUME": str(self.volume),
            "SICK_VOLUME_STATE": str(self._state),
        }

    def set_volume(self, state):
        """`state` is "read-only", or the volume's size in bytes."""
        self._state.with_suffix(".new").write_text(str(state))
        self._state.with_suffix(".new").replace(self._state)

    def mend(self):
        self._state.unlink()

    def kill_worker(self):
        if self._has_parent:
            os.kill(int(Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()), signal.SIGKILL)
        else:
            self.kill()

    def keep_running(self):
        if not self._has_parent and self.exit_code is not None:
            self.start()
        assert self.exit_code is None, self.excerpt()

    def failures(self):
        """How often a worker has exited because of its store."""
        self.keep_running()
        return self.stderr.read_text().count("epochfence: the store ")

    def status(self):
        """(whether it is ready, its reasons as text, the metric of a failed store), or None while it restarts."""
        self.keep_running()
        port = ports(self).get("sick-0")
        code, body = asked(port, "/ready") if port else (0, None)
        metrics = samples(port) if code else {}
        return (code == 200, json.dumps(body.get("why")), metrics["epochfence_store_failed"][()]) if metrics else None
