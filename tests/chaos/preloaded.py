"""Libraries of this folder that change what the C library tells a process: LD_PRELOAD."""

import shutil
import subprocess
from pathlib import Path

from epochfence.testing.brokers import skip_or_fail


def compiled(name: str, directory: Path) -> Path:
    """Compile `name`.c of this folder into a directory. Needs a C compiler (cc)."""
    if shutil.which("cc") is None:
        skip_or_fail("this needs a C compiler")
    source, library = Path(__file__).with_name(f"{name}.c"), directory / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl", "-lpthread"], check=True)
    return library
