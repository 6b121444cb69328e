"""`send`, `simulate` and `fold` skip blank lines, and still count them."""

import json
import subprocess
import sys

CALL = '{"type":"tool_call","call_id":"7","tool":"reserve","timeout_ms":1000}'
RESULT = '{"type":"result","call_id":"7","epoch":1,"incarnation":1,"outcome":"SUCCESS","payload":"ok"}'
EVENTS = f"\n{CALL}\r\n \t\r\n\n{RESULT}\n"
WITH_A_MISTAKE = EVENTS + "\nwrong\n"


def run(text, *words):
    command = [sys.executable, "-m", "epochfence", *words]
    return subprocess.run(command, input=text, text=True, capture_output=True, check=False)


def test_fold():
    done = run(WITH_A_MISTAKE, "fold")
    decided = [(each["verdict"], each["input"]["offset"]) for each in map(json.loads, done.stdout.splitlines())]
    assert decided == [("OPEN", 1), ("COMMIT", 4), ("REJECT", 6)]
    assert "line 7 (offset 6) is not a valid event" in done.stderr


def test_simulate():
    words = "simulate", "--trace-file", "/dev/stdin"
    assert "PROPERTY OK" in run(EVENTS, *words).stdout
    assert "line 7 is not a valid event" in run(WITH_A_MISTAKE, *words).stderr
    assert "is an event: line 2:" in run("\nwrong", *words, "--allow-undecodable").stderr


def test_send(tmp_path):
    done = run(WITH_A_MISTAKE, "send", "--json", "--log", f"file:{tmp_path}/log.epochfence")
    assert sorted(json.loads(line)["line"] for line in done.stdout.splitlines()) == [1, 4]
    assert "line 6 " in done.stderr
