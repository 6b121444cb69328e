"""Alert receivers for `epochfence watch` and the MCP proxy: a shell command and a webhook.

An alert is about an escalated or overdue call, or rejected input events. An all-clear follows when a call is closed.
"""

import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.rejections import RejectionGroup
from epochfence.stories import State
from epochfence.stories.story import Story, derive_dedup_key, strip_messages
from epochfence.text.formatting import printable
from epochfence.text.key_masking import mask_keys

RECEIVER_TIMEOUT_S = 30.0
_MAX_ENV_VALUE_LENGTH = 10_000
_STDERR_FD = 2
_HOUR_MS = 3_600_000


@dataclass
class RejectionAlert:
    """An alert for one kind of rejection. Mimics a call summary, so receivers can treat both alike."""

    group: RejectionGroup
    log_options: str = ""  # the CLI options that select this log
    log_id: str = ""
    tool: str = ""  # this and the next two exist only to match `Story`
    tenant: None = None
    conversation: None = None

    @property
    def hour_ms(self) -> int:
        return self.group.newest.timestamp_ms // _HOUR_MS * _HOUR_MS

    @property
    def dedup_key(self) -> str:
        return derive_dedup_key(self.log_id, *self.group.kind)

    @property
    def call_id(self) -> str:
        """The id of one affected call, or "" if none is known."""
        return next(reversed(self.group.call_ids), "")

    @property
    def cause(self) -> str:
        """The reason, the sender and the fix."""
        return mask_keys(f"{self.group}.", *self.group.call_ids)

    @property
    def command(self) -> str:
        return f"epochfence audit rejected {self.log_options}".strip()

    def __str__(self) -> str:
        return f"Inputs are rejected. {self.cause} To list the calls: {self.command}"

    def to_json(self) -> dict[str, Any]:
        """Include every field of a call alert, the only format that receivers written up to 0.4.0 know."""
        timestamp_ms = self.group.newest.timestamp_ms
        state = {"outcome": str(State.NEEDS_A_PERSON), "opened_at_ms": timestamp_ms, "changed_at_ms": timestamp_ms}
        shared = {name: getattr(self, name) for name in ("call_id", "tool", "conversation", "cause", "command")}
        return Story(self.call_id).to_json() | state | shared | self.group.to_json()


AlertSubject = Story | RejectionAlert
Receiver = Callable[[AlertSubject], None]
"""Delivers one alert, or raises NotTakenError."""


class NotTakenError(EpochfenceError):
    """An alert could not be delivered. The message omits the webhook's URL, which is a secret."""


def get_alert_type(subject: AlertSubject) -> str:
    if isinstance(subject, RejectionAlert):
        return "rejected_inputs"
    if subject.due_at_ms is not None:
        return "overdue"
    return "attention" if subject.state.is_open else "all_clear"


def without_messages(subject: AlertSubject) -> AlertSubject:
    """A receiver passes alerts on to other services, and an error's message may repeat an argument."""
    return strip_messages(subject) if isinstance(subject, Story) else subject


def format_alert_text(subject: AlertSubject) -> str:
    alert_type = get_alert_type(subject)
    if alert_type == "overdue":
        return f"Overdue. {subject} Check that its agent is running, and that its backend answers."
    return f"All clear. {subject}" if alert_type == "all_clear" else str(subject)


def encode_alert_json(subject: AlertSubject) -> bytes:
    """Encode the alert as one line of JSON, without the call's arguments or result."""
    # Escape "<", because chat apps display `text` and interpret <...> as a mention or link.
    text = format_alert_text(subject).replace("<", "&lt;")
    fields = {"type": get_alert_type(subject), "text": text, **subject.to_json(), "dedup_key": subject.dedup_key}
    if isinstance(subject, Story) and subject.due_at_ms is not None:
        fields["due_at_ms"] = subject.due_at_ms
    return json.dumps(_mask_keys(fields, subject), ensure_ascii=False).encode() + b"\n"


def _mask_keys(value: Any, subject: AlertSubject) -> Any:
    if isinstance(value, dict):
        return {name: _mask_keys(item, subject) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_mask_keys(item, subject) for item in value]
    if not isinstance(value, str):
        return value
    if isinstance(subject, RejectionAlert):
        return mask_keys(value, *subject.group.call_ids)
    return mask_keys(value, subject.call_id, subject.undo_call_id, subject.outer)


def _build_variables(subject: AlertSubject) -> dict[str, str]:
    return {
        "CALL_TYPE": get_alert_type(subject),
        "CALL_ID": subject.call_id,
        "CALL_DEDUP_KEY": subject.dedup_key,
        "CALL_TOOL": subject.tool,
        "CALL_TENANT": subject.tenant or "",
        "CALL_CONVERSATION": subject.conversation or "",
        "CALL_CAUSE": subject.cause,
        "CALL_COMMAND": subject.command or "",
        "CALL_TEXT": format_alert_text(subject),
    }


def find_command_fault(command: str) -> str | None:
    """Say why a shell command cannot pass an alert on, or return None. Never quotes it: it may hold a secret."""
    if command.startswith(("http://", "https://")):
        return "takes a shell command, not a URL. Write: curl -fsS -H 'Content-Type: application/json' -d @- URL"
    provided = _build_variables(Story(""))
    assigned = re.findall(r"(\w+)=", command)
    for bare, braced in re.findall(r"\$(CALL_\w+)|\$\{(CALL_\w+)\}", command, re.IGNORECASE):
        name = bare or braced
        if name not in (*provided, *assigned, *os.environ):  # the shell would put in an empty text, and succeed
            return f"uses ${name}, which is not set. Use one of ${', $'.join(provided)}"
    return None


class CommandReceiver:
    """Runs a shell command per alert. Alert data goes only to stdin and the environment, to prevent injection."""

    def __init__(self, command: str) -> None:
        if not command.strip():
            raise UsageError("--exec is empty: pass the shell command to run for each alert")
        self._command = command

    def __call__(self, subject: AlertSubject) -> None:
        subject = without_messages(subject)
        variables = _mask_keys(_build_variables(subject), subject)
        env = os.environ | {name: printable(text)[:_MAX_ENV_VALUE_LENGTH] for name, text in variables.items()}
        try:
            process = subprocess.Popen(
                self._command, shell=True, env=env, stdin=subprocess.PIPE, stdout=_STDERR_FD, start_new_session=True
            )
        except OSError as error:
            raise NotTakenError(f"the command cannot be started: {error.strerror}") from None
        try:
            process.communicate(encode_alert_json(subject), RECEIVER_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
            raise NotTakenError(f"the command timed out after {RECEIVER_TIMEOUT_S:.0f} s") from None
        if process.returncode:
            raise NotTakenError(f"the command exited with code {process.returncode}")


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Treats redirects as errors. urllib would follow them with a GET, which drops the alert."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


class WebhookReceiver:
    """POSTs each alert as JSON. Any 2xx response counts as delivered."""

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
        except ValueError:
            is_valid = False
        is_plain = url.isascii() and url.isprintable() and " " not in url
        if not is_valid or not is_plain or "@" in parts.netloc:
            raise UsageError(
                "the webhook must be an http:// or https:// URL in ASCII, without spaces, a user or a password: check "
                "--webhook or EPOCHFENCE_WEBHOOK"
            )
        self._url = url
        self._opener = urllib.request.build_opener(_NoRedirect)

    def __call__(self, subject: AlertSubject) -> None:
        headers = {"Content-Type": "application/json", "User-Agent": "epochfence"}
        try:
            request = urllib.request.Request(self._url, encode_alert_json(without_messages(subject)), headers)
            self._opener.open(request, timeout=RECEIVER_TIMEOUT_S).close()
        except urllib.error.HTTPError as error:
            error.close()
            raise NotTakenError(f"the webhook returned HTTP {error.code}") from None
        except (OSError, HTTPException, UnicodeError) as error:
            cause = getattr(error, "reason", error)
            raise NotTakenError(f"the webhook cannot be reached ({type(cause).__name__})") from None
