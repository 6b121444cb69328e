"""The program on the page about undos prints what the page says."""

import subprocess
import sys
from pathlib import Path

from tests.support.logs.file_log import end_processors
from tests.support.markdown import all_blocks

ROOT = Path(__file__).parents[2]


def test_a_taken_seat_is_refused_and_stays_with_its_owner(tmp_path):
    page = ROOT / "docs/guides/writing-an-undo.md"
    (_, program), (_, output) = all_blocks(page.read_text("utf-8"))
    program += "print(*sqlite3.connect('seats.db').execute('SELECT seat FROM seats'))"
    try:
        ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    finally:
        end_processors(tmp_path / "seats.epochfence")
    assert (ran.stdout, ran.stderr) == (f"{output}(12,)\n", "")
