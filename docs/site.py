"""Builds the manual as a site with a search, and with a reference of the API. `make docs` runs it.

    python -m docs.site FOLDER

The pages keep their places in the repository, so their links work here as they do there. A linked file that is no
page, such as an example, gets a page of its own. The menu is docs/README.md. A dead link fails the build.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from docs import generate, verbs
from epochfence.public import PUBLIC_API

ROOT = Path(__file__).resolve().parents[1]
_LINK = re.compile(r"(?<=\]\()(?!https?:)[^)#\s]+(?=[)#])")
PLUMBING = {
    "Fence": ["call_function", "call_plain_function", "has", "in_log", "lacks_tool"],
    "Calls": ["plan_close", "recovery", "running", "tasks"],
}
"""The members that only the package itself needs. The reference leaves them out, and the constructors too."""
_RANK_BELOW_GUIDES = "---\nsearch: {boost: 0.3}\n---"
_CONFIG = {
    "site_name": "epochfence",
    "theme": {"name": "material", "font": False, "features": ["content.code.copy", "navigation.indexes"]},
    "validation": {"links": {"anchors": "warn", "unrecognized_links": "warn", "absolute_links": "warn"}},
    "extra_css": ["site.css"],
    "not_in_nav": "*",
    "plugins": [
        "search",
        {
            "mkdocstrings": {
                "handlers": {
                    "python": {
                        "paths": [str(ROOT / "processor")],
                        "options": {
                            "docstring_style": None,
                            "filters": ["!^_"],
                            "members_order": "source",
                            "merge_init_into_class": True,
                            "show_root_full_path": False,
                            "show_root_heading": True,
                            "show_if_no_docstring": True,
                            "show_signature_annotations": True,
                            "separate_signature": True,
                            "show_source": False,
                        },
                    }
                }
            }
        },
    ],
}
# JSON is YAML, but it cannot name a function. The anchors of headings must be those that GitHub makes.
_EXTENSIONS = """
markdown_extensions:
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
"""


class DeadLinkError(Exception):
    """A page links to a file that the repository does not have."""


def copy_pages(root: Path, folder: Path) -> None:
    """Copy the README and all that links lead to from there. Raises DeadLinkError."""
    waiting, seen = [root / "README.md"], {root / "README.md"}

    def linked(page: Path, link: str) -> str:
        target = Path(os.path.normpath(page.parent / link))
        if not target.exists() or not target.is_relative_to(root):
            raise DeadLinkError(f"{page.relative_to(root)} links to {link}, which the repository does not have")
        if target not in seen:
            seen.add(target)
            waiting.append(target)
        return _place_of(target, page.parent)

    while waiting:
        source = waiting.pop()
        copy = folder / _place_of(source, root)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".png":
            shutil.copy(source, copy)
        elif source.suffix == ".md":
            text = _LINK.sub(lambda link, page=source: linked(page, link[0]), source.read_text("utf-8"))
            copy.write_text(text, "utf-8")
        else:
            if source.is_dir():
                files = sorted(path.name for path in source.iterdir() if path.is_file())
                body = "".join(f"- [{name}]({linked(source, f'{source.name}/{name}')})\n" for name in files)
            else:
                body = f"````{source.suffix[1:]}\n{source.read_text('utf-8')}````\n"
            copy.write_text(f"---\nsearch: {{exclude: true}}\n---\n# {source.relative_to(root)}\n\n{body}", "utf-8")


def _place_of(source: Path, start: Path) -> str:
    """The path of a file in the site, from the folder `start`."""
    place = source if source.suffix in (".md", ".png") else source.with_name(f"{source.name}.md")
    return os.path.relpath(place, start)


def _directive(module: str, name: str) -> str:
    """The lines that make mkdocstrings describe a public name."""
    directive = f"::: {module}.{name}\n"
    if name not in PLUMBING:
        return directive
    options = {"filters": ["!^_", f"!^({'|'.join(PLUMBING[name])})$"], "merge_init_into_class": False}
    return f"{directive}    options: {json.dumps(options)}\n"


def write_api(folder: Path) -> list[dict[str, str]]:
    """Write a page for each public module, and return their menu."""
    (folder / "api").mkdir()
    for module, names in PUBLIC_API.items():
        # A name that is a public module has a page of its own.
        parts = [_directive(module, name) for name in names.split() if f"{module}.{name}" not in PUBLIC_API]
        head = f"# {module}\n\n::: {module}\n    options: {{members: false, show_root_heading: false}}\n"
        (folder / "api" / f"{module}.md").write_text("\n".join([_RANK_BELOW_GUIDES, head, *parts]), "utf-8")
    return [{module.removeprefix("epochfence."): f"api/{module}.md"} for module in PUBLIC_API]


def write_commands(folder: Path) -> None:
    """Replace the summaries of the subcommands in the copied page with their full help."""
    page = folder / generate.VERBS_PAGE.relative_to(ROOT)
    page.write_text(generate.rewritten(page.read_text("utf-8"), {"verbs": verbs.sections()}), "utf-8")


def menu(root: Path) -> dict[str, list[dict[str, str]]]:
    """The title and path of each page that docs/README.md lists, by heading."""
    groups = (root / "docs/README.md").read_text("utf-8").split("\n## ")[1:]
    return {
        group.partition("\n")[0]: [
            {title: os.path.normpath(f"docs/{link}")}
            for title, link in re.findall(r"^- \[(.*?)\]\((.*?)\)", group, re.MULTILINE)
        ]
        for group in groups
    }


def build(site: Path) -> int:
    """Build the site into this folder, and return the exit code."""
    with tempfile.TemporaryDirectory() as scratch:
        pages, config = Path(scratch, "pages"), Path(scratch, "mkdocs.yml")
        copy_pages(ROOT, pages)
        write_commands(pages)
        shutil.copy(ROOT / "docs/site.css", pages)
        kinds = {**menu(ROOT), "Python API": write_api(pages)}
        nav = [{"Home": "README.md"}, {"Where to start": "docs/README.md"}]
        nav += [{kind: entries} for kind, entries in kinds.items()]
        settings = _CONFIG | {"docs_dir": str(pages), "site_dir": str(site.resolve()), "nav": nav}
        config.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()) + _EXTENSIONS)
        return subprocess.call([sys.executable, "-m", "mkdocs", "build", "--strict", "--config-file", config])


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m docs.site FOLDER")
    try:
        sys.exit(build(Path(sys.argv[1])))
    except DeadLinkError as error:
        sys.exit(str(error))
