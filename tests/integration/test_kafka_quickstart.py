"""The Kafka lines of the README and the quickstart run as they stand, apart from the topic prefix."""

import subprocess
import sys

import pytest

from tests.support.processes import tutorial
from tests.support.processes.verbs import ROOT, environment
from tests.support.servers.corner import until

pytestmark = pytest.mark.integration

QUICKSTART = (ROOT / "docs/guides/kafka-quickstart.md").read_text("utf-8")


def test_the_quickstart_and_then_the_readme(fenced, tmp_path):
    corner = fenced.corner
    variables = environment() | fenced.variables | {"XDG_STATE_HOME": str(tmp_path), "EPOCHFENCE_TEST_CLUSTER": "given"}
    for program in tutorial.blocks(QUICKSTART, "python"):
        name = program.splitlines()[0].removeprefix("# ")
        (tmp_path / name).write_text(tutorial.with_prefix(program, corner.prefix), "utf-8")
    assert tutorial.type_commands(QUICKSTART, tmp_path, variables) == 8

    producer, test = tutorial.blocks(tutorial.README_ON_KAFKA, "python")
    subprocess.run([sys.executable, "-c", tutorial.with_prefix(producer, corner.prefix)], env=variables, check=True)
    until(lambda: corner.sealed() == 8, "the README's event is decided")
    (tmp_path / "test_readme.py").write_text(test, "utf-8")
    lines = [line.partition("#")[0] for line in "".join(tutorial.blocks(tutorial.README_ON_KAFKA, "sh")).splitlines()]
    typed = "".join(f"$ {line}\n…\n" for line in lines) + "$ python -m pytest test_readme.py\n…1 passed…\n"
    assert tutorial.type_commands(f"```console\n{typed}```", tmp_path, variables) == 5
