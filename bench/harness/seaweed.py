"""A real S3 server for backups: SeaweedFS on loopback, with dummy credentials and without telemetry."""

import json
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from obstore.exceptions import BaseError
from obstore.store import S3Store

from epochfence.broker.local import free_port

BUCKET, ACCESS_KEY, SECRET = "backups", "dummy-access-key", "dummy-secret"
MISSING = "`weed` is not on the PATH: install the package seaweedfs from conda-forge"
_START_S = 120.0
_CLOUD_PREFIXES = ("AWS_", "AZURE_", "GOOGLE_")


class Seaweed:
    def __init__(self, port: int) -> None:
        self.port = port
        self.variables = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }
        """With credentials and an endpoint, obstore asks no other host."""

    def create_url(self) -> str:
        return f"s3://{BUCKET}/{uuid.uuid4().hex[:8]}/log"

    @contextmanager
    def in_environment(self) -> Iterator[None]:
        """Replace all cloud settings of this process, and of those that it starts."""
        before = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(_CLOUD_PREFIXES)}
        os.environ.update(self.variables)
        try:
            yield
        finally:
            for name in self.variables:
                os.environ.pop(name, None)
            os.environ.update(before)

    def can_write(self) -> bool:
        """The first write creates the bucket."""
        with suppress(BaseError, OSError):
            S3Store(BUCKET, retry_config={"max_retries": 0}).put("ready", b"x")
            return True
        return False


@contextmanager
def serving(directory: Path) -> Iterator[Seaweed]:
    """Within this block, the environment names the server. Raises SystemExit if it does not start."""
    if shutil.which("weed") is None:
        raise SystemExit(MISSING)
    identity = {
        "name": "test",
        "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = ["weed", "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-s3", "-s3.ip.bind=127.0.0.1", "-s3.port.iceberg=0", f"-s3.config={directory / 's3.json'}"]
    command += ["-master.volumeSizeLimitMB=256", "-volume.max=64", "-volume.minFreeSpace=0"]
    ports: set[int] = set()
    while len(ports) < 8:
        ports.add(free_port())
    server, log_path = Seaweed(ports.pop()), directory / "weed.log"
    command += [f"-s3.port={server.port}", f"-s3.port.grpc={ports.pop()}"]
    for part in ("master", "volume", "filer"):
        command += [f"-{part}.port={ports.pop()}", f"-{part}.port.grpc={ports.pop()}"]
    with (
        server.in_environment(),
        log_path.open("wb") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as process,
    ):
        try:
            deadline_s = time.monotonic() + _START_S
            while not server.can_write():
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise SystemExit(f"SeaweedFS does not start: {log_path.read_text()[-2_000:]}")
                time.sleep(0.2)
            yield server
        finally:
            process.kill()
