"""A page in a real browser. A test waits for what the page shows.

Chromium's own `--dump-dom` with `--virtual-time-budget` waits for time, and on a busy machine it sometimes never ends.
"""

import re
import shutil
from contextlib import closing, contextmanager

from epochfence.testing.brokers import skip_or_fail

BROWSER = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

_ONLY_LOOPBACK = ["--disable-quic", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
FOREIGN_SCRIPT = "<script>document.title = 'taken'</script>"


@contextmanager
def tab(width=1280):
    """An empty tab of a new browser: Playwright's `Page`."""
    from playwright.sync_api import sync_playwright

    if BROWSER is None:
        skip_or_fail("no Chromium on this machine")
    with sync_playwright() as playwright:
        options = {"args": _ONLY_LOOPBACK, "ignore_default_args": ["--hide-scrollbars"]}
        with closing(playwright.chromium.launch(executable_path=BROWSER, **options)) as browser:
            yield browser.new_page(viewport={"width": width, "height": 800})


def show(page, directory, text, fragment=""):
    """Open the text as a new file."""
    file = directory / f"page-{len(list(directory.glob('page-*')))}.html"
    file.write_text(text, "utf-8")
    page.goto(file.as_uri() + fragment)


def without_policy(text):
    """The page without its content security policy. It then runs any script."""
    return re.sub(r"<meta http-equiv[^>]*>", "", text)


def runs_a_foreign_script(page, directory, text):
    show(page, directory, text.replace("</body>", FOREIGN_SCRIPT + "</body>"))
    return page.title() == "taken"
