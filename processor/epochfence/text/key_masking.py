"""Keep the values of keys out of what leaves the log: spans, alerts and a program's own log.

A keyed call's id shows its key, as in `key/send_mail/7,kim@example.com`, and so do the ids of the calls nested in it.
Outside the log, such an id is replaced by its *alias*, `key/~` and 16 hex digits. The commands that take a call's id
take its alias too.
"""

import hashlib
import re

_UNDO_PREFIX = "undo/"
_ALIAS = re.compile(r"(?:undo/)?key/~[0-9a-f]{16}")
_QUOTED_SLASH = re.compile(r"%(?:25)*2F")
_KEY = re.compile(r"(?:^|/)key/(?!again/|changed/|~(?:tenants/|keyring/|journal/|locks$|spent/|[0-9a-f]{16}$))")
"""The exceptions hold another call's id or a digest, name a ledger without values, or are an alias."""
_HIDDEN_KEY = re.compile(r"/~[0-9a-f]{32}(?:/|$)")  # by a keyring
_ID_IN_TEXT = re.compile(r"(?<![\w/.~%:@+-])[a-z~-]{3,16}/[\w:@+=,.~%/-]*[\w@+=~%-]")


def to_alias(call_id: str) -> str:
    """Return the id itself if it shows no key."""
    path = _QUOTED_SLASH.sub("/", call_id)
    if _KEY.search(path) is None or _HIDDEN_KEY.search(path) is not None:
        return call_id
    target = call_id.removeprefix(_UNDO_PREFIX)
    digest = hashlib.sha256(target.encode(errors="surrogatepass")).hexdigest()[:16]
    return f"{call_id[: len(call_id) - len(target)]}key/~{digest}"


def is_alias(name: str) -> bool:
    return _ALIAS.fullmatch(name) is not None


def mask_keys(text: str, *call_ids: str | None) -> str:
    """Replace each id in a text by its alias. Pass the known `call_ids`, since an id may have any character."""
    if "key" not in text:
        return text
    for call_id in sorted(filter(None, call_ids), key=len, reverse=True):
        text = text.replace(call_id, to_alias(call_id))
    return _ID_IN_TEXT.sub(lambda match: to_alias(match[0]), text)
