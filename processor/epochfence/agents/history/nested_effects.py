"""Add a failed tool's surviving nested calls to its error message.

If `plan_trip` books a flight and then fails on the hotel, the model sees only the failure (`NotDone`). Unless the
message mentions the flight, the model would retry `plan_trip` and book it twice.
"""

from epochfence.agents.history.missed_calls import MissedCallsReader
from epochfence.agents.history.model_messages import NotDone, append_nested_effects
from epochfence.agents.scope.call_sites import CallSite


def may_have_nested_effects(site: CallSite) -> bool:
    """Return whether the model call at `site` may have made a fenced call besides the one that failed."""
    model_call = site.model_calls[-1]
    return model_call.request_count > 1 or (model_call.request_count == 1 and model_call.call.tool is None)


async def describe_nested_effects(reader: MissedCallsReader, site: CallSite, error: NotDone) -> NotDone:
    """Return `error`, extended with the nested calls that stay in effect. Run it on the fence's event loop."""
    conversation = site.conversation()
    if conversation is None:
        return error
    failed_id = None if error.outcome is None else error.outcome.call_id
    done, in_doubt = await reader.fetch_nested_effects(conversation, site.path, failed_id)
    return append_nested_effects(error, site.model_calls[-1].call.name, done, in_doubt) if done or in_doubt else error
