"""Identify the machine's current boot, to tell a process crash from a power failure."""

import subprocess
import sys
from pathlib import Path

_SYSCTL = "/usr/sbin/sysctl"
_SYSCTL_TIMEOUT_S = 10


def read_boot_id() -> str:
    """Return a string that changes with every boot, or an empty string if the system provides none."""
    is_macos = sys.platform == "darwin"
    try:
        if is_macos:
            command = [_SYSCTL, "-n", "kern.bootsessionuuid"]
            return subprocess.run(command, capture_output=True, text=True, timeout=_SYSCTL_TIMEOUT_S, check=True).stdout
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    except (OSError, subprocess.SubprocessError):
        return ""
