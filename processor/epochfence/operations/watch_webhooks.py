"""Alert receivers for `epochfence watch`: a shell command and a webhook.

An alert is about either a call that needs an operator (its summary is a `Story`) or rejected input events. An all-clear
follows when an alerted call is closed.
"""

import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from epochfence.errors import EpochfenceError, UsageError
from epochfence.operations.watch_rejections import RejectionAlarm
from epochfence.stories import Story
from epochfence.text.printable import printable

RECEIVER_S = 30.0

AlarmSubject = Story | RejectionAlarm
Receiver = Callable[[AlarmSubject], None]
"""Delivers one alert, or raises NotTakenError."""


class NotTakenError(EpochfenceError):
    """An alert could not be delivered. The message omits the webhook's URL, which is a secret."""


def alarm_type(story: AlarmSubject) -> str:
    if isinstance(story, RejectionAlarm):
        return "rejected_inputs"
    if story.state.is_open:
        return "attention"
    return "all_clear"


def alarm_text(story: AlarmSubject) -> str:
    if alarm_type(story) != "all_clear":
        return str(story)
    return f"All clear. {story}"


def alarm_json(story: AlarmSubject) -> bytes:
    """Encode the alert as one line of JSON, without the call's arguments or result."""
    # Escape "<", because chat apps display `text` and interpret <...> as a mention or link.
    fields = {"type": alarm_type(story), "text": alarm_text(story).replace("<", "&lt;"), **story.to_json()}
    fields["dedup_key"] = story.dedup_key
    return json.dumps(fields, ensure_ascii=False).encode() + b"\n"


class Command:
    """Runs a shell command per alert. Alert data goes only to stdin and the environment, to prevent injection."""

    def __init__(self, command: str) -> None:
        if not command.strip():
            raise UsageError("the command for alerts is empty")
        self._command = command

    def __call__(self, story: AlarmSubject) -> None:
        texts = {
            "TYPE": alarm_type(story),
            "ID": story.call_id,
            "DEDUP_KEY": story.dedup_key,
            "TOOL": story.tool,
            "CONVERSATION": story.conversation or "",
            "CAUSE": story.cause,
            "COMMAND": story.command or "",
            "TEXT": alarm_text(story),
        }
        variables = os.environ | {f"CALL_{name}": printable(text)[:10_000] for name, text in texts.items()}
        try:
            running = subprocess.Popen(
                self._command, shell=True, env=variables, stdin=subprocess.PIPE, stdout=2, start_new_session=True
            )
        except OSError as error:
            raise NotTakenError(f"the command cannot be started: {error.strerror}") from None
        try:
            running.communicate(alarm_json(story), RECEIVER_S)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(running.pid, signal.SIGKILL)
            running.communicate()
            raise NotTakenError(f"the command was ended after {RECEIVER_S:.0f} s") from None
        if running.returncode:
            raise NotTakenError(f"the command ended with the code {running.returncode}")


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Treats redirects as errors. urllib would follow them with a GET, which drops the alert."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


class Webhook:
    """POSTs each alert as JSON. Any 2xx response counts as delivered."""

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            fits = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
        except ValueError:
            fits = False
        if not fits or not url.isascii() or not url.isprintable() or " " in url or "@" in parts.netloc:
            raise UsageError("the webhook must be an address with http:// or https://, without a user and password")
        self._url = url
        self._opener = urllib.request.build_opener(_NoRedirect)

    def __call__(self, story: AlarmSubject) -> None:
        headers = {"Content-Type": "application/json", "User-Agent": "epochfence"}
        try:
            self._opener.open(urllib.request.Request(self._url, alarm_json(story), headers), timeout=RECEIVER_S).close()
        except urllib.error.HTTPError as error:
            error.close()
            raise NotTakenError(f"the webhook answered {error.code}") from None
        except (OSError, HTTPException, UnicodeError) as error:
            cause = getattr(error, "reason", error)
            raise NotTakenError(f"the webhook cannot be reached ({type(cause).__name__})") from None
