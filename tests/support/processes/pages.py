"""A parser of pages, and a stranger's text that tries to become markup."""

from __future__ import annotations

from html.parser import HTMLParser

EVIL = "\"><script>document.title='taken'</script>\x1b[2J\u202eevil; end\n%%{init}%%" + "語" * 60
"""What a stranger may write into any text of theirs."""


class Parsed(HTMLParser):
    """What a page is made of."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.text: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.text.append(data)

    def of(self, tag: str) -> list[dict[str, str | None]]:
        return [attributes for name, attributes in self.tags if name == tag]
