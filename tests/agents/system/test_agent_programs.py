"""Programs with a fence, as people write them: short jobs, web frameworks, and any kind of end."""

import time
from pathlib import Path

import pytest

from tests.support.processes import program_endings
from tests.support.processes.program_endings import ENDINGS, REPLICA, run

pytestmark = pytest.mark.rotating(files="programs on a file")

LOG = {"EPOCHFENCE_LOG": "file:agent.epochfence"}


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_effect_that_lands_while_the_program_ends_is_undone(ending: str, tmp_path: Path) -> None:
    program_endings.check_late_effect_is_undone(ending, tmp_path, LOG)


def test_the_call_of_a_killed_replica_is_undone_within_ten_seconds_after_its_deadline(tmp_path: Path) -> None:
    assert program_endings.seconds_from_deadline_to_undo(tmp_path, LOG) < 10


def test_a_job_that_ends_at_once_undoes_the_overdue_call_of_an_earlier_one(tmp_path: Path) -> None:
    run(REPLICA, tmp_path, LOG, "dies")
    overdue_s = (tmp_path / "seat").stat().st_mtime + program_endings.TIMEOUT_S + 2.1
    time.sleep(max(0, overdue_s - time.time()))
    assert run(REPLICA, tmp_path, LOG, "ends").returncode == 0
    assert not (tmp_path / "seat").exists()


GEVENT = """
from gevent import monkey
monkey.patch_all()
import asyncio
from epochfence.agents import Fence, fenced
from epochfence.errors import UsageError

@fenced(undo=None, key=lambda args: args["seat"])
async def book(seat: int) -> str:
    return "booked"

async def main():
    async with Fence.open([book], tenant=None):
        print(await book(12))

asyncio.run(main())
try:
    Fence.start([book], tenant=None)
except UsageError as error:
    print(error)
"""


def test_under_gevent_a_fence_works_in_an_event_loop_and_is_refused_by_name_without_one(tmp_path: Path) -> None:
    ended = run(GEVENT, tmp_path, LOG)
    assert ended.stdout.startswith("booked\ngevent has patched this program"), ended.stderr


STREAMLIT = '''
from streamlit.testing.v1 import AppTest

page = AppTest.from_string("""
import pathlib
import streamlit as st
from epochfence.agents import Fence, NotDone, fenced

turn = st.session_state["turn"] = st.session_state.get("turn", 0) + 1

@fenced(undo=lambda undo: pathlib.Path(f"undone by run {turn}").touch(), settle=0, timeout=60)
def book(seat: int) -> str:
    if turn == 3:
        raise ConnectionError
    return f"booked by run {turn}"

@st.cache_resource
def the_fence():
    return Fence.start([book], tenant=None)

with the_fence().step("chat", step=turn, tool_call_id="a"):
    try:
        st.text(book(12))
    except NotDone:
        st.text("not done")
""", default_timeout=60)
for _ in range(3):
    page.run()
    print(page.exception[0].message if page.exception else page.text[0].value)
'''


def test_a_rerun_of_streamlit_uses_its_cached_fence_with_the_newest_tool_and_undo(tmp_path: Path) -> None:
    ended = run(STREAMLIT, tmp_path, LOG | {"STREAMLIT_BROWSER_GATHER_USAGE_STATS": "false"})
    assert ended.stdout == "booked by run 1\nbooked by run 2\nnot done\n", ended.stderr
    assert [path.name for path in tmp_path.glob("undone*")] == ["undone by run 3"]


DJANGO = """
import django
from django.conf import settings
from django.db import connection, transaction
from epochfence.agents import Fence, NotDone, fenced

shop = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite", "OPTIONS": {"timeout": 0.1}}
settings.configure(DATABASES={"default": shop})
django.setup()
connection.cursor().execute("CREATE TABLE seats (seat INT)")

@fenced(undo=lambda undo: None, settle=0, timeout=60)
def book(seat: int) -> str:
    connection.cursor().execute("INSERT INTO seats VALUES (%s)", [seat])
    return "booked"

with Fence.start([book], tenant=None) as fence, fence.step("trip-7", step=1, tool_call_id="a"):
    print(book(11))
    with transaction.atomic():
        connection.cursor().execute("INSERT INTO seats VALUES (0)")
        try:
            book(12)
        except NotDone as error:
            print(error.__cause__)
"""


def test_a_tool_that_fails_in_a_transaction_of_django_names_the_transaction(tmp_path: Path) -> None:
    ended = run(DJANGO, tmp_path, LOG)
    assert ended.stdout.startswith("booked\nbook runs in another thread"), ended.stderr
    assert "transaction.atomic()" in ended.stdout
