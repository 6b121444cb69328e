"""The calls whose ends the model has not read, because their client has given up or died.

The model reads such an end once: as the answer to an equal call, or as a note in the answer to any other call. A call
belongs to its client's session. If that client has gone or is away, any client of the same account may repeat the call.
The note only goes to a client that has connected since the call, because only that may be the same one again.

A daemon ends soon after its last client, so each ended call is also stored in a file until it is told.
"""

import asyncio
import hashlib
import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any
from weakref import ref

from epochfence.logger import Log
from epochfence.mcp_proxy.fence import replies
from epochfence.mcp_proxy.paths import text_of
from epochfence.mcp_proxy.transport.messages import Message, ServerAnswer, id_text
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.files import replace_file

log = Log()

_KEEP_S = 24 * 3600
_MOST_CALLS = 1_000
_NOTES_IN_AN_ANSWER = 5
_ARGUMENT_CHARACTERS = 300
_CROSSING_S = 5.0
"""A cancellation that comes this soon after an answer has crossed it, and its client has dropped the answer."""
_STORED = ("call_id", "tool", "arguments", "environment", "fate", "answer", "since_s")


class Fate(StrEnum):
    """The state of a call that its server has got, as far as the fence knows it."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    NOT_KNOWN = "not known"


@dataclass(eq=False)
class CallNews:
    """The news about a call that the model may still need.

    `environment` names the account of its client. `answer` is the server's message, if the call has succeeded or
    failed. `session` gives the client's session, or None if that is gone. `since_s` is in seconds since 1970.
    `called_ns` is on the clock of `Session.began_ns`, and 0 for the call of an earlier daemon.
    """

    call_id: str
    tool: str
    arguments: dict[str, Any]
    environment: str
    fate: Fate = Fate.RUNNING
    answer: Message = field(default_factory=dict)
    since_s: float = field(default_factory=time.time)
    session: Callable[[], Session | None] = lambda: None
    called_ns: int = 0
    unread_in: str | None = None
    """The id of the request whose answer has this news, if the client may still fetch that answer."""

    def may_be_repeated_in(self, session: Session) -> bool:
        """Whether an equal call of this session is a repeat."""
        own = self.session()
        if own is not None and own.has_client and not own.presence.is_away:
            return own is session
        return own is session or session.account.owns(self.environment)

    def is_for(self, session: Session) -> bool:
        """Whether the model of this session is the one to read the note."""
        may_be_its_client = self.session() is session or session.began_ns >= self.called_ns
        return may_be_its_client and self.may_be_repeated_in(session)

    def is_equal_to(self, tool: str, arguments: dict[str, Any]) -> bool:
        """Whether a call has the same tool and arguments. Python's own comparison would take `true` for 1."""
        if self.tool != tool or self.arguments != arguments:
            return False
        return json.dumps(self.arguments, sort_keys=True) == json.dumps(arguments, sort_keys=True)

    @property
    def note(self) -> str:
        """The note about the call's end."""
        arguments = json.dumps(self.arguments, ensure_ascii=False)
        if len(arguments) > _ARGUMENT_CHARACTERS:
            arguments = arguments[:_ARGUMENT_CHARACTERS] + "…"
        call = f"{self.tool} {arguments}"
        answer = ServerAnswer(self.answer, b"")
        if self.fate is Fate.SUCCEEDED:
            text = text_of(answer.result) or json.dumps(answer.result.get("structuredContent", "no text"))
            return replies.succeeded_note(call, text)
        if self.fate is Fate.FAILED:
            return replies.failed_note(call, replies.error_of(answer) or text_of(answer.result))
        return replies.not_known_note(call)


class UntoldCalls:
    """The untold calls of one daemon, oldest first. `folder` has their files."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._calls: dict[str, CallNews] = {news.call_id: news for news in _read_folder(folder)}
        self._just_told: dict[tuple[Session, str], list[CallNews]] = {}
        """The calls that an answer has told of, by its session and its id, until a cancellation cannot cross it."""
        self._drop_old_calls()

    def __bool__(self) -> bool:
        return bool(self._calls)

    def __contains__(self, call_id: str) -> bool:
        return call_id in self._calls

    def add(self, news: CallNews) -> None:
        """Note that the model has not read this news. Call this again when its fate has changed."""
        self._calls[news.call_id] = news
        self._drop_old_calls()
        if news.fate is Fate.RUNNING:
            return  # if the daemon is killed now, the next one finds the open call in the log
        try:
            self._folder.mkdir(exist_ok=True, mode=0o700)
            stored = {name: getattr(news, name) for name in _STORED}
            replace_file(self._file_of(news), json.dumps(stored), private=True)
        except OSError as error:
            log.warning("only this daemon can tell the model of a call", call_id=news.call_id, why=error.strerror)

    def remove(self, news: CallNews) -> None:
        """The model needs no news of this call."""
        if self._calls.pop(news.call_id, None) is not None:
            with suppress(OSError):
                self._file_of(news).unlink(missing_ok=True)

    def equal_to(self, session: Session, tool: str, arguments: dict[str, Any]) -> list[CallNews]:
        """The untold calls that a new call of this session repeats."""
        return [
            news for news in self._recent() if news.may_be_repeated_in(session) and news.is_equal_to(tool, arguments)
        ]

    def ended_for(self, session: Session) -> list[CallNews]:
        """The untold calls that the next answer in this session should have notes on."""
        ended = [news for news in self._recent() if news.fate is not Fate.RUNNING and news.is_for(session)]
        return ended[:_NOTES_IN_AN_ANSWER]

    def _recent(self) -> list[CallNews]:
        """The untold calls that are young enough to be told."""
        oldest_s = time.time() - _KEEP_S
        return [news for news in self._calls.values() if news.since_s > oldest_s]

    def note_sent(self, news: CallNews, session: Session, request_id: object) -> None:
        """The answer to this request has the news of a call. That tells the model, if its client reads the answer."""
        news.session = ref(session)
        if not session.presence.reads(request_id):
            self._keep_unread(news, request_id)
            return
        self.remove(news)
        key = session, id_text(request_id)
        if key not in self._just_told:
            told = self._just_told[key] = []
            asyncio.get_running_loop().call_later(_CROSSING_S, self._end_crossing_time, key, told)
        self._just_told[key].append(news)

    def _end_crossing_time(self, key: tuple[Session, str], told: list[CallNews]) -> None:
        """Stop expecting a cancellation for an answer.

        A later answer with the same id has its own list, which stays.
        """
        if self._just_told.get(key) is told:
            del self._just_told[key]

    def note_new_request(self, session: Session, request_id: object) -> None:
        """A client uses an id again. So a cancellation with this id is not about the earlier answer."""
        self._just_told.pop((session, id_text(request_id)), None)

    def note_dropped_answer(self, session: Session, request_id: object) -> None:
        """The client has left a request that was just answered. The news in that answer is untold again."""
        for news in self._just_told.pop((session, id_text(request_id)), []):
            self._keep_unread(news, request_id)

    def note_fetched_answer(self, session: Session, request_id: object) -> None:
        """The client has resumed the stream of a request. So it reads the answer that it had missed."""
        for news in self._recent():
            if news.session() is session and news.unread_in == id_text(request_id):
                self.note_sent(news, session, request_id)

    def _keep_unread(self, news: CallNews, request_id: object) -> None:
        """Keep the news as untold. Note the request whose answer has it, which the client may fetch later."""
        news.unread_in = id_text(request_id)
        self.add(news)

    def _drop_old_calls(self) -> None:
        """Remove the calls that are too old, and the oldest ones beyond the limit, with their files."""
        oldest_s = time.time() - _KEEP_S
        calls = list(self._calls.values())
        for news in [*calls[:-_MOST_CALLS], *(news for news in calls if news.since_s <= oldest_s)]:
            self.remove(news)

    def _file_of(self, news: CallNews) -> Path:
        return self._folder / f"{hashlib.sha256(news.call_id.encode()).hexdigest()[:32]}.json"


def _read_folder(folder: Path) -> list[CallNews]:
    """The stored calls, oldest first. A file that cannot be read is left out."""
    calls = []
    for file in folder.glob("*.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):
            stored = json.loads(file.read_bytes())
            calls.append(CallNews(**stored | {"fate": Fate(stored["fate"])}))
    return sorted(calls, key=lambda news: news.since_s)
