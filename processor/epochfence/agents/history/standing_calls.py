"""Add a failed tool's surviving nested calls to its error message.

If `plan_trip` books a flight and then fails on the hotel, the model sees only the failure (`NotDone`). Unless the
message mentions the flight, the model would retry `plan_trip` and book it twice.
"""

from epochfence.agents.history.missed_calls import MissedCallsReader
from epochfence.agents.history.model_messages import NotDone, with_standing_calls
from epochfence.agents.scope.call_sites import CallSite


def may_have_standing_calls(site: CallSite) -> bool:
    """Return whether the model call at `site` may have made a fenced call besides the one that failed."""
    asked = site.asked[-1]
    return asked.requests > 1 or (asked.requests == 1 and asked.call.tool is None)


async def naming_standing_calls(reader: MissedCallsReader, site: CallSite, error: NotDone) -> NotDone:
    """Return `error`, extended with the nested calls that stay in effect. Run it on the fence's event loop."""
    conversation = site.conversation()
    if conversation is None:
        return error
    failed_id = None if error.outcome is None else error.outcome.call_id
    done, in_doubt = await reader.standing_within(conversation, site.path, failed_id)
    return with_standing_calls(error, site.asked[-1].call.name, done, in_doubt) if done or in_doubt else error
