"""The rules by which the providers refuse a history. Each cites a report that quotes the provider's refusal."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from epochfence.agents.history.rules import NOTE_HEADER

_OFFER = re.compile(r"<system>The following tool\(s\) are now available: [`\w, ]+</system>")


@dataclass(frozen=True)
class Call:
    id: str
    name: str
    arguments: dict[str, Any]
    is_signed: bool = field(default=False, compare=False)


@dataclass
class Said:
    """A message of a request. `role` is "user", "model" or "tool". `token` names a reply that the mock has made."""

    role: str
    text: str = ""
    calls: list[Call] = field(default_factory=list)
    answers: str = ""
    token: str | None = field(default=None, compare=False)

    def __repr__(self) -> str:
        calls = "".join(f" {call.id}={call.name}{call.arguments}" for call in self.calls)
        return f"\n{self.role} {self.answers}{calls} {self.text!r}"


Rule = Callable[[Sequence[Said]], str | None]


def each_call_is_answered_directly(history: Sequence[Said]) -> str | None:
    """Anthropic: github.com/github/copilot-cli/issues/102, and github.com/openai/openai-agents-python/issues/1797 for
    an answer without a call. Gemini: github.com/GoogleCloudPlatform/generative-ai/pull/368. Mistral:
    github.com/mistralai/mistral-inference/issues/135. OpenAI: its error "An assistant message with 'tool_calls' must be
    followed by tool messages"."""
    waiting: list[str] = []
    for said in [*history, Said("user")]:
        if said.role != "tool" and waiting:
            return f"the calls {waiting} are not answered directly after their message"
        if said.role == "tool" and said.answers not in waiting:
            return f"the answer to {said.answers} follows no call"
        if said.role == "tool":
            waiting.remove(said.answers)
        waiting += [call.id for call in said.calls]
    return None


def ids_match(pattern: str) -> Rule:
    """OpenAI takes 40 characters: github.com/camel-ai/camel/issues/2215. Mistral takes nine letters and digits:
    github.com/jackmpcollins/magentic/issues/276. Claude, as on Bedrock:
    docs.aws.amazon.com/bedrock/latest/APIReference/API_runtime_ToolResultBlock.html."""

    def rule(history: Sequence[Said]) -> str | None:
        wrong = [call.id for said in history for call in said.calls if not re.fullmatch(pattern, call.id)]
        return f"the ids {wrong} do not match {pattern}" if wrong else None

    return rule


def no_user_after_a_tool(history: Sequence[Said]) -> str | None:
    """Mistral: github.com/BerriAI/litellm/issues/6323."""
    if ("tool", "user") in pairwise(said.role for said in history):
        return "Unexpected role 'user' after role 'tool'"
    return None


def a_call_follows_the_user_or_a_tool(history: Sequence[Said]) -> str | None:
    """Gemini: github.com/google-gemini/gemini-cli/issues/11814."""
    for before, said in pairwise([Said("model"), *history]):
        if said.calls and before.role == "model":
            return "a function call turn must come directly after a user turn or a function response turn"
    return None


def the_calls_of_this_turn_are_signed(history: Sequence[Said]) -> str | None:
    """Gemini 3 checks the first call of each step since the user's newest text: github.com/vercel/ai/issues/15550 and
    github.com/octos-org/octos/pull/1897."""
    for said in reversed(history):
        if said.role == "user":
            break
        if said.calls and not said.calls[0].is_signed:
            return "Function call is missing a thought_signature"
    return None


def the_model_does_not_speak_last(history: Sequence[Said]) -> str | None:
    """Gemini: github.com/crewAIInc/crewAI/pull/6973."""
    return "the history ends with a turn of the model" if history[-1].role == "model" else None


def changed_before_a_reply(history: Sequence[Said], answered: dict[str, list[Said]]) -> str | None:
    """Claude binds a thinking block to all before it: platform.claude.com/docs/en/build-with-claude/preserved-thinking.

    The mock asks this of every provider, because a change also empties their caches. It lets a trim cut the beginning.
    `answered`: the history of each reply, by its token.
    """
    history = _without_offers(history)
    for at, said in enumerate(history):
        if said.token not in answered or at == 0:
            continue
        read = _without_offers(answered[said.token])
        if not _is_end_of(read, history[:at]):
            pairs = zip(reversed(read), reversed(history[:at]), strict=False)
            was, now = next(((was, now) for was, now in pairs if was != now), (None, history[0]))
            return f"before {said.token} the model has read {was}, and reads now {now}, in {history}"
    return None


def _without_offers(history: Sequence[Said]) -> list[Said]:
    """Pydantic AI offers a tool that has come back, in a text or as the result of a search.

    When the tool goes again, it takes the offer out of the history, also in an agent without a fence.
    """
    searches = [said for said in history if [call.name for call in said.calls] == ["search_tools"]]
    search_ids = [said.calls[0].id for said in searches]
    rest = [said for said in history if said not in searches and said.answers not in search_ids]
    return [said for said in rest if not _OFFER.fullmatch(said.text)]


def _is_end_of(whole: Sequence[Said], end: Sequence[Said]) -> bool:
    """A trim may also cut between a message and the note that it carries."""
    if len(end) > len(whole):
        return False
    was, *rest = whole[-len(end) :]
    is_cut_note = end[0].text.startswith(NOTE_HEADER) and was.text.endswith(end[0].text)
    return rest == list(end[1:]) and (was == end[0] or is_cut_note)


RULES: dict[str, list[Rule]] = {
    "openai": [each_call_is_answered_directly, ids_match(".{1,40}")],
    "anthropic": [each_call_is_answered_directly, ids_match("[a-zA-Z0-9_-]{1,64}")],
    "mistral": [each_call_is_answered_directly, ids_match("[a-zA-Z0-9]{9}"), no_user_after_a_tool],
    "gemini": [
        each_call_is_answered_directly,
        a_call_follows_the_user_or_a_tool,
        the_calls_of_this_turn_are_signed,
        the_model_does_not_speak_last,
    ],
}
