"""What this process has inherited from its parent."""

import os
import resource
from contextlib import suppress
from pathlib import Path

MOST_FILES = 64
_INHERITED_STATUS = ("Cap", "NoNewPrivs", "Seccomp", "Cpus_allowed:")
_UMASK = os.umask(0o077)  # it can only be read by setting it, so do that before any thread runs
os.umask(_UMASK)


def inherited_environment(without: str) -> dict[str, str]:
    """The environment as the parent has given it. Python adds LC_CTYPE if there is no locale (PEP 538)."""
    environment = {name: value for name, value in os.environ.items() if name != without}
    with suppress(OSError):
        if b"\0LC_CTYPE=" not in b"\0" + Path("/proc/self/environ").read_bytes():
            environment.pop("LC_CTYPE", None)
    return environment


def inherited_files() -> list[int]:
    """The descriptors that the parent has passed, besides the standard ones. Python's own are not inheritable."""
    descriptors = []
    for number in (int(path.name) for path in Path("/dev/fd").glob("*")):
        with suppress(OSError):
            if number > 2 and os.get_inheritable(number):
                descriptors.append(number)
    return descriptors[:MOST_FILES]


def process_attributes() -> list[object]:
    """What only a child can get from this process: its umask, priority, groups, limits and sandbox."""
    facts: list[object] = [_UMASK, os.getpriority(os.PRIO_PROCESS, 0), os.getegid(), sorted(os.getgroups())]
    facts += [resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")]
    with suppress(OSError):  # only Linux has these
        own = Path("/proc/self")
        facts += [line for line in (own / "status").read_text().splitlines() if line.startswith(_INHERITED_STATUS)]
        facts += [(own / "cgroup").read_text(), *sorted(link.readlink() for link in (own / "ns").iterdir())]
    return facts
