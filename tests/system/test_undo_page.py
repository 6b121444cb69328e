"""The program on the page about undos prints what the page says."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.logs.file_log import end_processors

ROOT = Path(__file__).parents[2]


def test_a_taken_seat_is_refused_and_stays_with_its_owner(tmp_path):
    page = ROOT / "docs/guides/writing-an-undo.md"
    program, output = re.findall(r"```\w+\n(.*?)```", page.read_text("utf-8"), re.DOTALL)
    program += "print(*sqlite3.connect('seats.db').execute('SELECT seat FROM seats'))"
    try:
        ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    finally:
        end_processors(tmp_path / "seats.epochfence")
    assert (ran.stdout, ran.stderr) == (f"{output}(12,)\n", "")
