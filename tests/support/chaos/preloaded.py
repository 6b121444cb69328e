"""Libraries of this folder that change what the C library tells a process: LD_PRELOAD."""

import subprocess
from pathlib import Path


def compiled(name: str, directory: Path) -> Path:
    """Compile `name`.c of this folder into a directory. Needs a C compiler (cc)."""
    source, library = Path(__file__).with_name(f"{name}.c"), directory / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl", "-lpthread"], check=True)
    return library
