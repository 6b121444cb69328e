"""The pages and the menu from which `make docs` builds the site."""

import re

import pytest

from docs import site
from epochfence import Fence


def test_the_menu_has_each_page_of_the_manual_once():
    listed = [page for entries in site.menu(site.ROOT).values() for entry in entries for page in entry.values()]
    there = [str(page.relative_to(site.ROOT)) for page in (site.ROOT / "docs").rglob("*.md")]
    assert sorted([*listed, "docs/README.md"]) == sorted([*there, "CHANGELOG.md"]), "list each page in docs/README.md"


def test_only_the_site_has_the_options_of_each_subcommand(tmp_path):
    site.copy_pages(site.ROOT, tmp_path)
    page = tmp_path / "docs/reference/cli.md"
    assert "- `--webhook URL`" not in page.read_text()
    site.write_commands(tmp_path)
    assert "- `--webhook URL`" in page.read_text()


def test_a_linked_file_or_folder_gets_a_page(tmp_path):
    site.copy_pages(site.ROOT, tmp_path)
    assert "](../../examples/agents/on_mcp.py.md)" in (tmp_path / "docs/guides/frameworks.md").read_text()
    example = (site.ROOT / "examples/agents/on_mcp.py").read_text()
    assert example in (tmp_path / "examples/agents/on_mcp.py.md").read_text()
    assert "[decision.avsc](schemas/decision.avsc.md)" in (tmp_path / "schemas.md").read_text()
    assert (tmp_path / "docs/guides/console.png").read_bytes() == (site.ROOT / "docs/guides/console.png").read_bytes()


def test_the_reference_leaves_out_the_plumbing_that_a_fence_still_has(tmp_path):
    site.write_api(tmp_path)
    assert all(hasattr(Fence, name) for name in site.PLUMBING["Fence"])
    for page in ("epochfence.md", "epochfence.agents.md"):
        assert re.search(r"\.Fence\n    options: .*!.*lacks_tool", (tmp_path / "api" / page).read_text())


@pytest.mark.parametrize("link", ["gone.md#part", "gone.py", "../outside.md"])
def test_a_dead_link_is_named_with_its_page(tmp_path, link):
    root = tmp_path / "repository"
    root.mkdir()
    (tmp_path / "outside.md").write_text("")
    (root / "README.md").write_text("[a page](page.md)")
    (root / "page.md").write_text(f"[more]({link})")
    with pytest.raises(site.DeadLinkError, match=f"page.md links to {link.partition('#')[0]},"):
        site.copy_pages(root, tmp_path / "copy")
