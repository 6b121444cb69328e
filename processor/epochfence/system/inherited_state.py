"""Inspect what this process inherited from its parent: environment, file descriptors and attributes.

The MCP proxy uses this so that a server started by its daemon runs as if the client had started it directly.
"""

import os
import resource
from contextlib import suppress
from pathlib import Path

MAX_INHERITED_FDS = 64
"""How many descriptors the daemon accepts from a client. Any further ones are not passed on."""
_INHERITED_STATUS_FIELDS = ("Cap", "NoNewPrivs", "Seccomp", "Cpus_allowed:")
# The umask can only be read by setting it, so do that at import, before threads start.
_UMASK = os.umask(0o077)
os.umask(_UMASK)


def read_inherited_environment(exclude: str) -> dict[str, str]:
    """Return the environment without the variable `exclude`, and without an LC_CTYPE that Python added (PEP 538)."""
    environment = {name: value for name, value in os.environ.items() if name != exclude}
    with suppress(OSError):
        if b"\0LC_CTYPE=" not in b"\0" + Path("/proc/self/environ").read_bytes():
            environment.pop("LC_CTYPE", None)
    return environment


def list_inherited_fds() -> list[int]:
    """Return the inherited descriptors above stderr. Python's own are non-inheritable, and so are skipped."""
    descriptors = []
    for descriptor in (int(path.name) for path in Path("/dev/fd").glob("*")):
        with suppress(OSError):
            if descriptor > 2 and os.get_inheritable(descriptor):
                descriptors.append(descriptor)
    return descriptors[:MAX_INHERITED_FDS]


def read_process_attributes() -> list[object]:
    """Return the attributes that pass only to child processes: umask, priority, groups, limits and sandboxing."""
    attributes: list[object] = [_UMASK, os.getpriority(os.PRIO_PROCESS, 0), os.getegid(), sorted(os.getgroups())]
    attributes += [resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")]
    with suppress(OSError):  # only Linux has these
        proc_dir = Path("/proc/self")
        status_lines = (proc_dir / "status").read_text().splitlines()
        attributes += [line for line in status_lines if line.startswith(_INHERITED_STATUS_FIELDS)]
        cgroup = (proc_dir / "cgroup").read_text()
        namespaces = sorted(link.readlink() for link in (proc_dir / "ns").iterdir())
        attributes += [cgroup, *namespaces]
    return attributes
