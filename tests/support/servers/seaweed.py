"""The bench's S3 server, for the tests of backups."""

import shutil
from contextlib import AbstractContextManager
from pathlib import Path

from bench.harness.seaweed import MISSING, Seaweed, serving
from tests.support.servers.cluster import skip_or_fail


def provide(directory: Path) -> AbstractContextManager[Seaweed]:
    if shutil.which("weed") is None:
        skip_or_fail(MISSING)
    return serving(directory)
