"""Builds the proxy daemon's environment, and determines which clients can share a daemon.

A proxied server should inherit the same process state as if the client had launched it directly. Environment variables,
the working directory and open files are sent to the daemon per client. Resource limits, priority, groups, sandboxing
and epochfence's settings (together, the client's *context*) cannot be sent, so clients share a daemon only if their
contexts match.
"""

import hashlib
import os
import re
from pathlib import Path

from epochfence.system.inherited_state import read_process_attributes
from epochfence.text.input import CONFIG_VARIABLE

MASK = "**********"
"""Replaces secrets in stored data."""
SERVER_VARIABLE = "_EPOCHFENCE_SERVER"
"""Holds the server's command or URL as JSON when the user gave no config. Kept off disk: it may contain secrets."""
_LOG_VARIABLES = re.compile(r"(?i)EPOCHFENCE_(LOG|BOOTSTRAP_SERVERS|TOPIC_PREFIX|CONFIG)|XDG_DATA_HOME")
_DAEMON_VARIABLES = re.compile(r"(?i)EPOCHFENCE_.*|XDG_DATA_HOME|HOME|(HTTPS?|ALL|NO)_PROXY|SSL_CERT_(FILE|DIR)")


def build_daemon_environment(config_path: Path) -> dict[str, str]:
    """Copy the environment, making relative paths absolute because the daemon runs in the config's directory."""
    environment = dict(os.environ)
    if settings_path := environment.get(CONFIG_VARIABLE):
        environment[CONFIG_VARIABLE] = str(Path(settings_path).expanduser().absolute())
    relative_log = re.fullmatch(r"file:([^/~].*)", environment.get("EPOCHFENCE_LOG", ""))
    if relative_log and not _should_use_legacy_log_path(Path(relative_log[1]), config_path):
        environment["EPOCHFENCE_LOG"] = f"file:{Path(relative_log[1]).absolute()}"
    return environment


def _should_use_legacy_log_path(log_path: Path, config_path: Path) -> bool:
    """Return whether to resolve a relative log path against the config's directory, as releases up to 0.4.0 did.

    This applies if the log already exists there, or can be created only there.
    """
    legacy_path = config_path.resolve().parent / log_path
    is_usable_in_cwd = os.path.lexists(log_path) or os.access(log_path.parent, os.W_OK)
    return legacy_path.exists() or (not is_usable_in_cwd and os.access(legacy_path.parent, os.W_OK))


def compute_context_digests(environment: dict[str, str]) -> list[str]:
    """Return `[digest of the variables that select the event log, digest of the entire context]`."""
    variables = sorted(environment.items())
    settings = [(name, value) for name, value in variables if _DAEMON_VARIABLES.fullmatch(name)]
    log_vars = [(name, value) for name, value in variables if _LOG_VARIABLES.fullmatch(name)]
    context = [settings, read_process_attributes()]
    return [hashlib.sha256(ascii(part).encode()).hexdigest()[:16] for part in (log_vars, context)]
