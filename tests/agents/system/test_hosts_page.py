"""What docs/guides/hosts.md and docs/guides/changing-a-tool.md show or describe runs in its real host.

The backend is a folder.
"""

from contextlib import contextmanager, suppress

import httpx
import pytest

from tests.support.logs.file_log import address, end_processors
from tests.support.processes.hosted_programs import Host, programs_of
from tests.support.processes.verbs import run_verb
from tests.support.servers.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="frameworks and servers")

CELERY = """
broker_url = "filesystem://"
broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "control_folder": "control"}
worker_enable_remote_control = False
"""
POOL = """
from concurrent.futures import ThreadPoolExecutor

from tools import ship

from epochfence.agents import Fence, carry

with Fence.start([ship], tenant=None) as fence:
    with fence.transaction("order 5"), ThreadPoolExecutor() as pool:
        list(pool.map(carry(ship), ["box 1", "box 2"]))
        raise RuntimeError("the card was declined")  # both boxes are called back
"""
JOB = """
import sys

from tools import ship

from epochfence.agents import Fence

day, *parcels = sys.argv[1:]
with Fence.start([ship], tenant=None) as fence, fence.step(f"dispatch {day}", step=1, tool_call_id="job"):
    for parcel in parcels:
        print(ship(parcel))
"""
RENAMED_TOOL = """
import warehouse

from epochfence.agents import fenced_create, this_call


def call_back(undo):
    warehouse.cancel(undo.uuid, depot=undo.args.get("depot", "north"))  # earlier calls all went north


@fenced_create(undo=call_back, was="ship")
def dispatch(parcel: str, depot: str = "south") -> str:
    warehouse.send(this_call().uuid, parcel, depot=depot)
    return f"{parcel} is on its way"
"""
CELLS = """
from epochfence.agents import Fence, fenced_create, this_call

greeted = {}


# %%
@fenced_create(undo=lambda undo: greeted.pop(undo.uuid, None))
async def greet(name: str) -> str:
    greeted[this_call().uuid] = name
    return f"hello {name}"


# %%
fence = Fence.start([greet], tenant=None)
# %%
with fence.step("notebook", step=len(greeted), tool_call_id="a"):
    print(await greet("kim"))
"""
NOTEBOOK = """
from IPython.core.interactiveshell import InteractiveShell
cells = open("notebook.py").read().split("\\n# %%\\n")
for cell in (*cells, cells[1].replace("hello", "welcome"), cells[3]):
    InteractiveShell.instance().run_cell(cell).raise_error()
"""


@pytest.fixture
def host(tmp_path):
    yield Host(tmp_path)
    end_processors(tmp_path / "agent.epochfence")


@contextmanager
def web(host, *options):
    port = free_port()

    def post(order, **params):
        return httpx.post(f"http://127.0.0.1:{port}/orders/{order}", params=params, timeout=100, trust_env=False)

    def answers():
        with suppress(httpx.TransportError):
            return post("without parameters")

    with host.serving("-m", "uvicorn", "web:app", "--host", "127.0.0.1", "--port", str(port), *options):
        until(answers, "the server")
        yield post


def test_fastapi_with_two_workers_ships_a_repeated_order_once_and_a_failed_one_never(host):
    with web(host, "--workers", "2", "--timeout-worker-healthcheck", "60") as post:
        assert [post("1", parcel="lamp", paid=True).json() for _ in range(4)] == ["lamp is on its way"] * 4
        assert post("2", parcel="desk", paid=False).status_code == 402
        assert host.shipped == ["lamp"]


def test_the_fence_names_the_missing_lines_of_a_fastapi_app(host):
    page = (host.folder / "web.py").read_text()
    plain = page.replace("async def unit_of_work", "def unit_of_work").replace("async with request", "with request")
    left_open = (
        "\n@app.post('/orders/left/open')\ndef left_open():\n    with FENCE.step('a', step=1, tool_call_id='a'):\n"
    )
    host.write({"web.py": f"{plain}{left_open}        return ship('lamp')\nFENCE = Fence.start([ship], tenant=None)\n"})
    with web(host) as post:
        assert (post("1", parcel="desk", paid=True).status_code, post("left/open").status_code) == (500, 200)
    assert "Make the dependency `async def`" in host.logged
    assert "in the app's lifespan" in host.logged
    assert host.shipped == ["lamp"]


@pytest.mark.parametrize("recycling", [[], ["--max-tasks-per-child=1"]], ids=["warm shutdown", "recycling"])
def test_a_celery_worker_removes_a_late_effect_before_its_process_ends(host, recycling):
    (host.folder / "queue").mkdir()
    host.write({"celeryconfig.py": CELERY})
    host.variables["CELERY_CONFIG_MODULE"] = "celeryconfig"
    assert host.run("-c", "import tasks; tasks.send.delay('lost')").returncode == 0
    alone = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    with host.serving("-m", "celery", "-A", "tasks", "worker", "-c1", *alone, *recycling):
        host.land_the_lost_request()
    assert host.shipped == []


def test_a_thread_pool(host):
    said = host.run("-c", POOL).stderr
    assert "The calls of the transaction order 5 have been undone. They are: ship" in said
    assert (host.shipped, (host.folder / "cancelled").exists()) == ([], True)


def test_a_notebook_whose_cell_is_edited(host):
    host.write({"notebook.py": CELLS})
    ran = host.run("-c", NOTEBOOK)
    assert (ran.returncode, ran.stdout.splitlines()) == (0, ["hello kim", "welcome kim"])


def test_a_short_job_and_then_a_change_of_its_tool(host):
    for parcels in (["box 1"], ["box 1", "box 2"]):
        assert host.run("-c", JOB, "monday", *parcels).returncode == 0
    assert host.shipped == ["box 1", "box 2"]

    page = programs_of("guides/changing-a-tool.md")
    exported = run_verb("audit", "export", str(host.folder / "production"), "--log", address(host.folder))
    assert exported.returncode == 0, exported.stderr
    check = ["-c", "import test_tools; test_tools.test_the_stored_calls_can_be_undone()"]
    host.write({"test_tools.py": page["test_tools.py"]})
    assert host.run(*check).returncode == 0
    host.write({"tools.py": (host.folder / "tools.py").read_text().replace("parcel", "box")})
    assert "problem: ship: the call had 'parcel', and the tool has no such parameter now" in host.run(*check).stderr

    host.write({"tools.py": RENAMED_TOOL})
    rollback = (
        "import epochfence, tools; print(epochfence.Fence.start([tools.dispatch], tenant=None).rollback_blocking(%r))"
    )
    assert host.run("-c", rollback % "dispatch monday").stdout.count("was undone") == 2
    assert host.shipped == []
