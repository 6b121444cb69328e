"""Finishes the calls of tools with `in_doubt = "finish"`, and sees to it that the model learns the end of each.

1. A client that waits gets the server's own answer, however late it is.
2. If the client waits no longer, the call is *untold*. The model reads its end in its next answer.
3. A call that is equal to an untold call is a *repeat*. It gets the first call's answer, and the tool does not run.
   If the first call had no effect, the repeat runs. If nobody knows, the model is told so, and its next call runs.

Some clients give up without a cancellation. So a call is also a repeat if an equal call has lost its connection, or
came from the same client a second or more before. The equal calls of one turn come sooner, and both run.
"""

import asyncio
from typing import Any

from epochfence.calls import Ended
from epochfence.clients import Committed
from epochfence.logger import Log
from epochfence.mcp_proxy.fence import replies
from epochfence.mcp_proxy.fence.fenced_call import DECISION_S, ReadBody
from epochfence.mcp_proxy.fence.finishing_call import FinishingCall
from epochfence.mcp_proxy.fence.untold_calls import CallNews, Fate, UntoldCalls
from epochfence.mcp_proxy.transport.messages import Message, message_in, to_line
from epochfence.mcp_proxy.transport.session import Session

log = Log()

CoreWork = asyncio.Future[Ended]
"""The core's work on a call. Its result is the call's outcome in the log."""


class Finishing:
    """The finishing calls of one daemon."""

    def __init__(self, untold: UntoldCalls, read_body: ReadBody) -> None:
        self.untold = untold
        self._read_body = read_body
        self._running: dict[CallNews, FinishingCall] = {}
        """The calls that are no repeats and have no fate yet, by their news. Some still wait for their start."""

    # ---- a repeat ---------------------------------------------------------------------------------------------------

    async def answer_if_repeat(self, call: FinishingCall) -> None:
        """If the call repeats an earlier one, wait for that call and tell its end. Any other call gets no reply."""
        while not call.reply.done() and (news := self._repeated_by(call)) is not None:
            first = self._running.get(news)
            if first is not None:
                await self._wait_for(first, call)
                if first.concluded.done() and not first.started.done():
                    continue
            if not call.reply.done():
                self._answer_repeat(call, news, first)

    def _repeated_by(self, call: FinishingCall) -> CallNews | None:
        """The earlier call that this call repeats. Of several, one that no other repeat waits for comes first."""
        candidates = self.untold.equal_to(call.session, call.name, call.arguments)
        for other in self._running.values():
            if other.seems_given_up_for(call) and other.news.is_equal_to(call.name, call.arguments):
                candidates.append(other.news)
        return min(candidates, key=self._count_repeats, default=None)

    def _count_repeats(self, news: CallNews) -> int:
        """The number of repeats that wait for this call now."""
        first = self._running.get(news)
        if first is None:
            return 0
        return len(first.repeats)

    async def _wait_for(self, first: FinishingCall, repeat: FinishingCall) -> None:
        """Wait for the first call's end. The wait is short if its server has got a cancellation."""
        repeat.is_repeat = True
        repeat.place_in_line.leave()
        first.repeats.append(repeat)
        longest_s = repeat.tool.max_timeout_s
        if first.is_cancellation_sent:
            longest_s = first.settle_s
        try:
            await asyncio.wait([first.concluded], timeout=longest_s)
        finally:
            repeat.is_repeat = False
            first.repeats.remove(repeat)
            first.take_cancellation_of(repeat)

    def _answer_repeat(self, repeat: FinishingCall, news: CallNews, first: FinishingCall | None) -> None:
        """Tell a repeat what is known of the first call. The repeat gets no reply if it shall run itself."""
        was_stopped = first is None or first.is_cancellation_sent
        listed = repeat.session.tools.get(repeat.name)
        if news.fate is Fate.SUCCEEDED:
            answer = news.answer
            if replies.can_take_notes(answer):
                answer = replies.with_notes(answer, [replies.repeated_answer_note(repeat.name)])
            self._tell(repeat, news, repeat.line_for(answer))
        elif news.fate is Fate.FAILED and not was_stopped:
            self._tell(repeat, news, repeat.line_for(news.answer))
        elif news.fate is Fate.RUNNING and not was_stopped:
            assert first is not None
            first.is_told_to_wait = True
            repeat.tell(replies.under_way(repeat.name))
        elif news.fate is Fate.FAILED or (listed is not None and listed.is_idempotent):
            self.untold.remove(news)
        else:
            if first is not None:
                first.is_told_to_wait = True
            self._tell(repeat, news, replies.not_repeated(repeat.name))

    def _tell(self, call: FinishingCall, news: CallNews, reply: bytes | str) -> None:
        """Send `reply` to a call's client, and note that this tells the model the `news`, if the client reads it."""
        call.tell(reply)
        self.untold.note_sent(news, call.session, call.request["id"])

    # ---- a call that runs -------------------------------------------------------------------------------------------

    async def follow(self, call: FinishingCall, core_work: CoreWork) -> None:
        """Follow a call that the core is opening to its end. Raises the core's error if the tool has not started."""
        start_or_end: list[asyncio.Future[Any]] = [core_work, call.started]
        self._running[call.news] = call
        try:
            await asyncio.wait(start_or_end, return_when=asyncio.FIRST_COMPLETED)
            if not call.started.done():
                call.tell(call.reply_for(core_work.result(), self._read_body))
                return
            await self._wait_for_server(call)
            lookup_s = call.settle_s if call.tool.lookup else 0
            await asyncio.wait([core_work], timeout=DECISION_S + lookup_s)
            self._conclude(call, _outcome_of(core_work))
        finally:
            del self._running[call.news]
            call.concluded.set_result(None)

    async def _wait_for_server(self, call: FinishingCall) -> None:
        """Wait until the fence waits for the server no longer. After `max_timeout_s`, tell the client to wait."""
        await asyncio.wait([call.waiting_ended], timeout=call.tool.max_timeout_s)
        if call.waiting_ended.done():
            return
        if not call.reply.done():
            call.is_told_to_wait = True
            call.tell(replies.under_way(call.name))
            self.note_left(call)
        await asyncio.wait([call.waiting_ended])

    def note_left(self, call: FinishingCall) -> None:
        """The client of a call has got no answer, and waits no longer. From now on an equal call is a repeat."""
        if call.started.done() and not call.concluded.done() and not call.has_task_handle:
            self.untold.add(call.news)

    def _conclude(self, call: FinishingCall, ended: Ended | None) -> None:
        """Set the call's fate, and tell its client if that still waits. `ended` is None if the log has not answered."""
        news = call.news
        news.fate, news.answer = self._fate_of(call, ended)
        if not call.reply.done() and news.fate is Fate.NOT_KNOWN and call.has_only_a_doubtful_error:
            self.untold.add(news)  # the doubt is a note, in this answer if it can take one
            call.tell(call.servers_line())
        elif not call.reply.done():
            reply = self._reply_for(call, ended)
            if news.fate is Fate.FAILED:
                call.tell(reply)
            else:
                self._tell(call, news, reply)
        elif _needs_note(call, is_untold=news.call_id in self.untold):
            self.untold.add(news)
        else:
            self.untold.remove(news)

    def _fate_of(self, call: FinishingCall, ended: Ended | None) -> tuple[Fate, Message]:
        """The fate of a call, and the answer that shows it. Without an undo, a success stands whatever the log says."""
        committed = None
        if ended is not None and isinstance(ended.outcome, Committed):
            committed = ended.outcome
        if call.answer is not None and call.had_no_effect:
            return Fate.FAILED, call.answer.message
        if call.answer is not None and call.has_succeeded and (committed or not call.tool.has_undo):
            return Fate.SUCCEEDED, call.answer.message
        if committed is not None:  # the lookup has found the answer
            return Fate.SUCCEEDED, {"result": self._read_body(committed.payload)}
        return Fate.NOT_KNOWN, {}

    def _reply_for(self, call: FinishingCall, ended: Ended | None) -> bytes | str:
        """The line or the text for a client that still waits. It is the server's own answer if that counts."""
        if call.answer is not None and call.news.answer is call.answer.message:
            return call.servers_line()
        if ended is None:
            return replies.not_recorded(call.name)
        return call.reply_for(ended, self._read_body)

    def note_late_answer(self, call: FinishingCall) -> None:
        """The server has answered a call without an undo after it was given up in the log. The model must read that."""
        assert call.answer is not None
        if call.concluded.done() and call.news.fate is Fate.NOT_KNOWN:
            if call.has_succeeded:
                call.news.fate = Fate.SUCCEEDED
            else:
                call.news.fate = Fate.FAILED
            call.news.answer = call.answer.message
            self.untold.add(call.news)

    # ---- notes ------------------------------------------------------------------------------------------------------

    def add_notes(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Returns a tool's answer with notes on the untold calls that have ended. These calls are told by that."""
        if not self.untold or not session.has_client or not session.presence.reads(request_id):
            return line
        ended = self.untold.ended_for(session)
        answer = message_in(line) if ended else None
        if answer is None or not replies.can_take_notes(answer):
            return line
        for news in ended:
            self.untold.note_sent(news, session, request_id)
        return to_line(replies.with_notes(answer, [news.note for news in ended]))


def _needs_note(call: FinishingCall, *, is_untold: bool) -> bool:
    """Whether the model must read the end of a call whose client waits no longer.

    A success always needs a note. A failure needs one only if the model was told to wait, and a doubt only if no undo
    follows. The client of a task asks for the end itself.
    """
    if call.has_task_handle:
        return False
    if call.news.fate is Fate.FAILED:
        return call.is_told_to_wait
    if call.news.fate is Fate.NOT_KNOWN:
        return is_untold and not call.can_be_undone
    return True


def _outcome_of(core_work: CoreWork) -> Ended | None:
    """The call's outcome in the log. None if the log has not decided it."""
    if not core_work.done() or core_work.cancelled():
        return None
    if (error := core_work.exception()) is not None:
        log.warning("a call was not decided", kind=type(error).__name__)
        return None
    return core_work.result()
