"""The audit's timeline page in Chromium."""

from __future__ import annotations

from pathlib import Path

from epochfence.audit.render.timeline import page
from tests.support.processes.browser import runs_a_foreign_script, show, tab, without_policy
from tests.support.processes.pages import EVIL
from tests.tools.unit.audit.test_audit_timeline import ghost_write, of

_LOOKS = """() => {
  const red = getComputedStyle(document.querySelector('a[href="#seq-5"] path')).stroke;
  document.body.style.paddingBottom = '100vh';
  document.querySelector('svg a:last-of-type').scrollIntoView();
  const heads = Math.round(document.querySelector('.heads').getBoundingClientRect().top);
  const wide = document.documentElement.scrollWidth - document.documentElement.clientWidth;
  return {title: document.title, red, wide, heads};
}"""


def test_in_a_real_browser_an_arrow_opens_its_details_and_nothing_foreign_runs(tmp_path: Path) -> None:
    text = page(of(ghost_write("7", EVIL)))
    with tab() as shown:
        show(shown, tmp_path, without_policy(text))
        assert shown.locator("details[open]").count() == 0
        shown.locator('a[href="#seq-5"]').first.dispatch_event("click")
        shown.locator("#seq-5[open]").wait_for()
        assert shown.locator("details[open]").count() == 1
        assert shown.evaluate(_LOOKS) == {"title": "Call 7", "red": "rgb(193, 18, 31)", "wide": 0, "heads": 0}

        assert runs_a_foreign_script(shown, tmp_path, without_policy(text))
        assert not runs_a_foreign_script(shown, tmp_path, text)
        # The policy lets the page's own script run: a fragment opens what it names.
        show(shown, tmp_path, text, "#seq-5")
        shown.locator("#seq-5[open]").wait_for()
