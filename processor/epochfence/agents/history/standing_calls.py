"""Adds to the message about a failed tool the calls within it that stand, because the model has not seen them."""

from epochfence.agents.history.missed_calls import MissedCallsReader
from epochfence.agents.history.model_messages import NotDone, with_standing_calls
from epochfence.agents.scope.call_sites import CallSite


def may_have_standing_calls(site: CallSite) -> bool:
    """Whether the model's call at `site` has made another fenced call than the one that has failed."""
    asked = site.asked[-1]
    return asked.requests > 1 or (asked.requests == 1 and asked.call.tool is None)


async def naming_standing_calls(reader: MissedCallsReader, site: CallSite, error: NotDone) -> NotDone:
    """The error for the model's call at `site`. Run it in the fence's event loop."""
    conversation = site.conversation()
    if conversation is None:
        return error
    failed_id = None if error.outcome is None else error.outcome.call_id
    done, in_doubt = await reader.standing_within(conversation, site.path, failed_id)
    return with_standing_calls(error, site.asked[-1].call.name, done, in_doubt) if done or in_doubt else error
