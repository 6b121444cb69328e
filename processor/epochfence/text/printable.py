"""Makes text from other programs safe for a terminal.

Any sender can choose a call_id. Unescaped, it could overwrite the line above, hide in a direction mark, or set the
title of the window.
"""

import re

# Characters that JSON does not escape but a terminal may obey: DEL, the C1 controls, and invisible marks that turn or
# hide other text.
_UNSEEN_IN_JSON = re.compile("[\x7f-\x9f\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]")


def printable(text: str) -> str:
    """`text` with invisible characters escaped: controls, escapes, direction marks, line ends."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def printable_json(line: str) -> str:
    """Escape the characters in a line of JSON that a terminal may obey. A program still reads the same value."""
    return _UNSEEN_IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", line)
