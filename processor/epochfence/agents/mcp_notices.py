"""Find the news that an MCP client has missed, such as the rollback of a booking that it was told had succeeded.

A server cannot see or edit its client's chat history. So it appends such notices to the conversation's next tool
result, and keeps a bookmark to send each only once. Bookmarks are kept in memory, so a restart repeats the notices.
"""

from weakref import WeakKeyDictionary

from epochfence.agents.fence import Fence
from epochfence.agents.history.missed_calls import Audience
from epochfence.errors import EpochfenceError
from epochfence.system.bounded_dict import BoundedDict

_MAX_BOOKMARKS = 10_000
_BOOKMARKS: WeakKeyDictionary[Fence, BoundedDict[str, str | None]] = WeakKeyDictionary()


async def fetch_new_notices(fence: Fence, conversation: str) -> list[str]:
    bookmarks = _BOOKMARKS.setdefault(fence, BoundedDict(_MAX_BOOKMARKS))
    try:
        # Assume that the client knows every call's result, and lacks only what has changed since.
        missed = await fence.missed(conversation, bookmark=bookmarks.get(conversation), is_known=lambda *call: True)
    except EpochfenceError:
        return []  # do not lose the tool's result over this. The next result will carry the notices
    bookmarks[conversation] = missed.bookmark
    for_every_history = [notice for notice in missed.news if notice.audience is Audience.EVERY]
    # The wording for a tool result quotes the call's arguments. Only there does a model expect untrusted text.
    return [notice.for_a_tool for notice in for_every_history]
