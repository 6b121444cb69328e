"""Inspect what this process inherited from its parent: environment, file descriptors and attributes.

The MCP proxy uses this so that a server started by its daemon runs as if the client had started it directly.
"""

import os
import resource
from contextlib import suppress
from pathlib import Path

MOST_FILES = 64
_INHERITED_STATUS = ("Cap", "NoNewPrivs", "Seccomp", "Cpus_allowed:")
# The umask can only be read by setting it, so do that at import, before threads start.
_UMASK = os.umask(0o077)
os.umask(_UMASK)


def inherited_environment(without: str) -> dict[str, str]:
    """Return the environment without the variable `exclude`, and without an LC_CTYPE that Python added (PEP 538)."""
    environment = {name: value for name, value in os.environ.items() if name != without}
    with suppress(OSError):
        if b"\0LC_CTYPE=" not in b"\0" + Path("/proc/self/environ").read_bytes():
            environment.pop("LC_CTYPE", None)
    return environment


def inherited_files() -> list[int]:
    """Return the inherited descriptors above stderr. Python's own are non-inheritable, and so are skipped."""
    descriptors = []
    for number in (int(path.name) for path in Path("/dev/fd").glob("*")):
        with suppress(OSError):
            if number > 2 and os.get_inheritable(number):
                descriptors.append(number)
    return descriptors[:MOST_FILES]


def process_attributes() -> list[object]:
    """Return the attributes that pass only to child processes: umask, priority, groups, limits and sandboxing."""
    facts: list[object] = [_UMASK, os.getpriority(os.PRIO_PROCESS, 0), os.getegid(), sorted(os.getgroups())]
    facts += [resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")]
    with suppress(OSError):  # only Linux has these
        own = Path("/proc/self")
        facts += [line for line in (own / "status").read_text().splitlines() if line.startswith(_INHERITED_STATUS)]
        facts += [(own / "cgroup").read_text(), *sorted(link.readlink() for link in (own / "ns").iterdir())]
    return facts
