"""A process ends with its own exit code, whatever its Kafka clients are waiting for. `make test-pythons` runs this.

The broker is a socket that never answers, so each request ends by its timeout, on librdkafka's background thread.
"""

import platform
import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.support.processes.verbs import ROOT, environment

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the slow exit needs glibc")

EXIT_CODE = 7
PRELUDE = """
import atexit, ctypes, os, sys, threading, time

libc = ctypes.CDLL(None)
at_c_exit = getattr(libc, "__cxa_atexit")
at_c_exit.argtypes = [ctypes.c_void_p] * 3
at_c_exit(ctypes.cast(libc.usleep, ctypes.c_void_p), 2_500_000, None)  # longer than a token lives
last_handlers = []
atexit.register(lambda: [handler() for handler in last_handlers])

from epochfence.log.kafka.options import admin_config, open_client, reader_config, sender_config
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.settings import load_settings
from confluent_kafka import Consumer, Producer

ADDRESS = sys.argv[1]
plain = load_settings(bootstrap_servers=ADDRESS)
SASL = {"security.protocol": "SASL_PLAINTEXT", "log.queue": True}
with_tokens = load_settings(bootstrap_servers=ADDRESS, token_provider="__main__:fetch_token", kafka=SASL)

def fetch_token(config=None):
    return "token", time.time() + 2

def new_admin(settings=plain):
    return create_reconnecting_admin(admin_config(settings, ADDRESS))

def send_requests(admin):
    for seconds in (2, 4, 6):
        admin.describe_cluster(request_timeout=seconds)

def in_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()
    time.sleep(0.2)

def hold(client):
    time.sleep(600)
"""
SCENES = {
    "an admin client that nobody closes": "admin = new_admin(); send_requests(admin); in_thread(hold, admin)",
    "a request ends during finalization": """
class SlowFinalizer:
    def __del__(self, sleep=time.sleep):
        sleep(2.5)
slow, admin = SlowFinalizer(), new_admin()
send_requests(admin)
""",
    "an admin client that was closed": """
admin = new_admin()
send_requests(admin)
close_admin(admin)
in_thread(hold, admin)
""",
    "a thread that keeps polling": """
def poll(admin):
    while True:
        send_requests(admin)
        time.sleep(0.05)
in_thread(poll, new_admin())
""",
    "a thread in a blocking request": """
admin = new_admin()
send_requests(admin)
in_thread(admin.list_topics, None, 600)
""",
    "a thread in its first connection": """
from epochfence.log.kafka import first_connection
first_connection.RESPONSE_TIMEOUT_S = 1.5
def connect():
    while True:
        try:
            first_connection.open_admin(plain, ADDRESS)
        except Exception:
            pass
in_thread(connect)
""",
    "the local broker's admin client": """
from epochfence.log.local_broker import BrokerDirectory
BrokerDirectory.read_superuser_config = lambda self: (ADDRESS, {})
admin = BrokerDirectory().open_admin()
send_requests(admin)
in_thread(hold, admin)
""",
    "the last exit handler sends requests": """
def use_kafka():
    admin = new_admin()
    assert admin.describe_cluster(request_timeout=0.1).exception(60)
    send_requests(admin)
    held.append(admin)
held = []
in_thread(hold, held)  # now, because Python 3.12.1 starts no thread in an exit handler
last_handlers.append(use_kafka)
""",
    "the exit handlers are cleared, as in a child of multiprocessing": """
atexit._clear()
assert new_admin().describe_cluster(request_timeout=0.1).exception(60)
""",
    "an admin client with tokens": "admin = new_admin(with_tokens); send_requests(admin); in_thread(hold, admin)",
    "a producer with tokens": "in_thread(hold, open_client(Producer, sender_config(with_tokens, ADDRESS)))",
    "a consumer with tokens": "in_thread(open_client(Consumer, reader_config(with_tokens, ADDRESS)).poll, 600)",
    "the user's producer with tokens": """
from epochfence.clients.confluent import producer_config
in_thread(hold, Producer(producer_config(with_tokens)))
""",
    "a SealedConsumer with the user's oauth_cb": """
from epochfence.clients.confluent import SealedConsumer
config = {"group.id": "shop", "sasl.mechanism": "OAUTHBEARER", "oauth_cb": fetch_token, **SASL}
in_thread(hold, SealedConsumer(config, plain))
""",
    "a token service that hangs": """
is_down, is_asked = False, threading.Event()
def fetch_token():
    if is_down:
        is_asked.set()
        time.sleep(600)
    return "token", time.time() + 2
admin = new_admin(with_tokens)
send_requests(admin)
is_down = True
assert is_asked.wait(60)
""",
    "a forked child ends with its parent's clients": """
import warnings
from epochfence.clients.confluent import SealedConsumer
consumer = SealedConsumer({"group.id": "shop", "log.queue": True}, plain)
admin = new_admin()
send_requests(admin)
warnings.simplefilter("ignore", DeprecationWarning)
if child := os.fork():
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
else:
    libc.alarm(60)
consumer.close()
""",
}


def run_scene(address, scene):
    command = [sys.executable, "-c", f"{PRELUDE}\n{scene}\nsys.exit({EXIT_CODE})", address]
    try:
        ended = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=90, check=False)
    except subprocess.TimeoutExpired:
        return "it hangs"
    return ended.returncode, ended.stderr


def test_a_process_ends_with_its_own_exit_code_and_in_silence():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with ThreadPoolExecutor(len(SCENES)) as pool:  # they mostly sleep
            endings = dict(zip(SCENES, pool.map(partial(run_scene, address), SCENES.values()), strict=True))
    wrong = [f"{name}: {ending}" for name, ending in endings.items() if ending != (EXIT_CODE, "")]
    assert not wrong, "\n".join(wrong)


def test_every_admin_client_is_opened_through_the_guard():
    package = ROOT / "processor"
    unguarded = re.compile(r"(?<!guard_client\(lambda: )\bAdminClient\(")
    assert [path.name for path in package.rglob("*.py") if unguarded.search(path.read_text())] == []
