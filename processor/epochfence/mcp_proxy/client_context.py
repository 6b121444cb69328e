"""All that a server would inherit from its client. Behind the proxy it gets the same.

The pipe sends the environment, the working directory and the open files to the daemon. The rest cannot be sent: limits,
priority, groups, a sandbox, and the settings of epochfence. So clients share a daemon only if these are equal.
"""

import hashlib
import os
import re
import resource
from contextlib import suppress
from pathlib import Path

from epochfence.text.input import CONFIG_VARIABLE

MASK = "**********"
"""Stands for a secret in all that is stored."""
SERVER_VARIABLE = "_EPOCHFENCE_SERVER"
"""The command line or URL of a server without a config, as JSON. It may hold a secret, so no file has it."""
MOST_FILES = 64
_NAMES_THE_LOG = re.compile(r"(?i)EPOCHFENCE_(LOG|BOOTSTRAP_SERVERS|TOPIC_PREFIX|CONFIG)|XDG_DATA_HOME")
_READ_BY_THE_DAEMON = re.compile(r"(?i)EPOCHFENCE_.*|XDG_DATA_HOME|HOME|(HTTPS?|ALL|NO)_PROXY|SSL_CERT_(FILE|DIR)")
_INHERITED_STATUS = ("Cap", "NoNewPrivs", "Seccomp", "Cpus_allowed:")
_UMASK = os.umask(0o077)  # it can only be read by setting it, so do that before any thread runs
os.umask(_UMASK)


def server_environment() -> dict[str, str]:
    """The environment as the client has given it. Python adds LC_CTYPE if there is no locale (PEP 538)."""
    environment = {name: value for name, value in os.environ.items() if name != SERVER_VARIABLE}
    with suppress(OSError):
        if b"\0LC_CTYPE=" not in b"\0" + Path("/proc/self/environ").read_bytes():
            environment.pop("LC_CTYPE", None)
    return environment


def inherited_files() -> list[int]:
    """The descriptors that the client has passed, besides the standard ones. Python's own are not inheritable."""
    descriptors = []
    for number in (int(path.name) for path in Path("/dev/fd").glob("*")):
        with suppress(OSError):
            if number > 2 and os.get_inheritable(number):
                descriptors.append(number)
    return descriptors[:MOST_FILES]


def daemon_environment(config: Path) -> dict[str, str]:
    """The environment for a daemon. It runs beside its config, so the client's relative paths are made absolute."""
    environment = dict(os.environ)
    if settings := environment.get(CONFIG_VARIABLE):
        environment[CONFIG_VARIABLE] = str(Path(settings).expanduser().absolute())
    relative = re.fullmatch(r"file:([^/~].*)", environment.get("EPOCHFENCE_LOG", ""))
    # Up to 0.4.0 such a log was created beside the config, and it stays in use.
    if relative and not (config.resolve().parent / relative[1]).exists():
        environment["EPOCHFENCE_LOG"] = f"file:{Path(relative[1]).absolute()}"
    return environment


def context_of(environment: dict[str, str]) -> list[str]:
    """Two digests: of the variables that name the log, and of all that a daemon takes from this process."""
    variables = sorted(environment.items())
    facts: list[object] = [(name, value) for name, value in variables if _READ_BY_THE_DAEMON.fullmatch(name)]
    facts += [_UMASK, os.getpriority(os.PRIO_PROCESS, 0), os.getegid(), sorted(os.getgroups())]
    facts += [resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")]
    with suppress(OSError):  # only Linux has these
        own = Path("/proc/self")
        facts += [line for line in (own / "status").read_text().splitlines() if line.startswith(_INHERITED_STATUS)]
        facts += [(own / "cgroup").read_text(), *sorted(link.readlink() for link in (own / "ns").iterdir())]
    log = [(name, value) for name, value in variables if _NAMES_THE_LOG.fullmatch(name)]
    return [hashlib.sha256(ascii(part).encode()).hexdigest()[:16] for part in (log, facts)]
