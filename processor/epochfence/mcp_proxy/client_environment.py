"""All that a server would inherit from its client. Behind the proxy it gets the same.

The pipe sends the environment, the working directory and the open files to the daemon. The rest cannot be sent: limits,
priority, groups, a sandbox, and the settings of epochfence. So clients share a daemon only if these are equal.
"""

import hashlib
import os
import re
from pathlib import Path

from epochfence.system.inheritance import process_attributes
from epochfence.text.input import CONFIG_VARIABLE

MASK = "**********"
"""Stands for a secret in all that is stored."""
SERVER_VARIABLE = "_EPOCHFENCE_SERVER"
"""The command line or URL of a server without a config, as JSON. It may hold a secret, so no file has it."""
_NAMES_THE_LOG = re.compile(r"(?i)EPOCHFENCE_(LOG|BOOTSTRAP_SERVERS|TOPIC_PREFIX|CONFIG)|XDG_DATA_HOME")
_READ_BY_THE_DAEMON = re.compile(r"(?i)EPOCHFENCE_.*|XDG_DATA_HOME|HOME|(HTTPS?|ALL|NO)_PROXY|SSL_CERT_(FILE|DIR)")


def daemon_environment(config: Path) -> dict[str, str]:
    """The environment for a daemon. It runs beside its config, so the client's relative paths are made absolute."""
    environment = dict(os.environ)
    if settings := environment.get(CONFIG_VARIABLE):
        environment[CONFIG_VARIABLE] = str(Path(settings).expanduser().absolute())
    relative = re.fullmatch(r"file:([^/~].*)", environment.get("EPOCHFENCE_LOG", ""))
    if relative and not _is_beside_config(Path(relative[1]), config):
        environment["EPOCHFENCE_LOG"] = f"file:{Path(relative[1]).absolute()}"
    return environment


def _is_beside_config(log: Path, config: Path) -> bool:
    """Whether a relative log has the place that it had up to 0.4.0: if it is there, or can only be created there."""
    beside = config.resolve().parent / log
    if beside.exists():
        return True
    return not os.path.lexists(log) and not os.access(log.parent, os.W_OK) and os.access(beside.parent, os.W_OK)


def context_of(environment: dict[str, str]) -> list[str]:
    """Two digests: of the variables that name the log, and of all that a daemon takes from this process."""
    variables = sorted(environment.items())
    settings = [(name, value) for name, value in variables if _READ_BY_THE_DAEMON.fullmatch(name)]
    log = [(name, value) for name, value in variables if _NAMES_THE_LOG.fullmatch(name)]
    return [hashlib.sha256(ascii(part).encode()).hexdigest()[:16] for part in (log, [settings, process_attributes()])]
