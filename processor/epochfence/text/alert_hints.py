"""Warnings about an alert command that would fail only at the first alert. None quotes it: it may hold a secret."""

import os
import re
import shutil

_CURL_FIX = "Write: curl -fsS -H 'Content-Type: application/json' -d @- URL"
_ALERT_FIELDS = ("TEXT", "ID", "TOOL", "CONVERSATION", "CAUSE", "COMMAND", "TYPE", "DEDUP_KEY")
_SHELL_VARIABLES = ("PWD", "OLDPWD", "PPID", "IFS", "RANDOM", "HOSTNAME", "UID", "SECONDS", "LINENO", "REPLY")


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


def suspect_variable(command: str, *, runs_here: bool = True) -> str | None:
    """Return a warning if the command has a placeholder, or a variable that nothing sets.

    Unless it `runs_here`, its environment is unknown, so only names that resemble an alert's variables are checked.
    """
    provided = [f"CALL_{field}" for field in _ALERT_FIELDS]
    fix = f"Use one of ${', $'.join(provided)}"
    # The shell leaves escapes and single-quoted text alone. Inside double quotes, an apostrophe is plain text.
    expanded = re.sub(r"""("[^"]*")|'[^']*'""", r"\1", re.sub(r"\\[^']", "", command))
    if re.match(r"(echo|\S+\.(sh|py)) [^|;&]*(?<!\$)\{ ?\.?\w* ?\}", expanded):
        return f"does not fill in placeholders in braces. {fix}"
    if re.search(r"(^|[\s;&(])(\.|source|eval|export) ", expanded):  # these can set any variable
        return None
    own_words = re.findall(r"(?<![\w${])\w+", command)  # as in `A=1`, `read A` and `for A in`
    known = {*provided, *_SHELL_VARIABLES, *os.environ, *own_words}
    for bare, braced in re.findall(r"(?<![\w$])\$(?:([A-Za-z]\w*)|\{([A-Za-z]\w*)\})", expanded):
        name = bare or braced
        if name in known:
            continue
        if name.upper().startswith("CALL_") or name.upper() in _ALERT_FIELDS:
            return f"uses ${name}, which is not set. {fix}, or export it"
        if runs_here:  # not quoted: the name may be the end of a password that contains a $
            return f"uses a variable that is not set. {fix}, export it, or put a literal $ in single quotes"
    return None
