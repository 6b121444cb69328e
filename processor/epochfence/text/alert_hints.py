"""Warnings about an alert command that would fail only at the first alert. None quotes it: it may hold a secret."""

import re
import shutil

_CURL_FIX = "Write: curl -fsS -H 'Content-Type: application/json' -d @- URL"


def suspect_address(command: str, url_fix: str = _CURL_FIX) -> str | None:
    """Return a warning if the command is only the address that should get the alert."""
    if command.startswith(("http://", "https://")):
        return f"takes a shell command, not a URL. {url_fix}"
    if re.fullmatch(r"(mailto:)?[\w.+-]+@[\w.-]+", command):
        return 'takes a shell command, not a mail address. Write: echo "$CALL_TEXT" | mail -s epochfence ADDRESS'
    return None


def suspect_script(command: str) -> str | None:
    """Return a warning if the command begins with a script that a shell in this directory cannot run."""
    script = re.match(r"[\w./-]+\.(sh|py|js|rb)(?= |$)", command)
    if script and shutil.which(script[0]) is None:
        return "names a script that is not found or not executable. Write its path, as in ./alert.sh, and `chmod +x` it"
    return None
