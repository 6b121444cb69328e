"""The README, the tutorial and the Kafka quickstart, and the examples that several tests take from them."""

import re

from tests.support.markdown import blocks, section
from tests.support.processes.verbs import ROOT

FIRST_PAGES = ("README.md", "docs/guides/tutorial.md", "docs/guides/kafka-quickstart.md")
README = (ROOT / "README.md").read_text("utf-8")


def with_prefix(program, prefix):
    """The program of a page, for the topics of a test."""
    return re.sub(r'"epochfence\.(?!testing)', f'"{prefix}', program)


README_ON_KAFKA = section(README, "On Kafka")
README_EXAMPLE = blocks(README, "python")[0]
README_OUTPUT = blocks(README, "text")[0]


def assert_output_of_the_readme(printed):
    """Only the last two lines have a fixed order, because a busy machine can delay the first undo."""
    assert set(printed.splitlines()) == set(README_OUTPUT.splitlines())
    assert printed.splitlines()[-2:] == README_OUTPUT.splitlines()[-2:]
