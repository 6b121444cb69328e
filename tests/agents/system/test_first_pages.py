"""The example of the README prints what the page shows."""

import subprocess
import sys

from epochfence.testing import MemoryCluster, run
from tests.support.logs.file_log import end_processors
from tests.support.processes import tutorial
from tests.support.processes.verbs import environment


def test_the_example_of_the_readme_prints_its_output_in_this_order(capsys):
    """On a virtual clock, because a busy machine can delay the first undo."""
    program = tutorial.README_EXAMPLE.replace("asyncio.run(", "run(")
    program = program.replace('"file:seats.epochfence"', "cluster.connect()")
    exec(program, {"run": run, "cluster": MemoryCluster()})
    assert capsys.readouterr().out == tutorial.README_OUTPUT


def test_the_example_of_the_readme_frees_the_seat_and_does_not_book_it_a_second_time(tmp_path):
    command = [sys.executable, "-c", tutorial.README_EXAMPLE]
    try:
        first, second = (
            subprocess.check_output(command, cwd=tmp_path, env=environment(), text=True, timeout=120) for _ in range(2)
        )
    finally:
        end_processors(tmp_path / "seats.epochfence")
    tutorial.assert_output_of_the_readme(first)
    assert second == "agent: the call was given up\nbooked seats: []\n"
