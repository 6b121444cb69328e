"""The published loops on the providers' own SDKs, against the mock that keeps the providers' rules."""

import signal
import subprocess
import sys

import pytest

from epochfence.testing.adapter_scenes import SCENES, Ask, Script, play
from tests.support.frameworks.on_loop import PROGRAMS, Drives
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.verbs import environment
from tests.support.providers.clients import CLIENTS_OF_LOOPS, through
from tests.support.providers.conversations import SEEDS, talk_at_random


@pytest.mark.rotating(one_in=2, each="scene")
@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.parametrize("client", ["openai", "anthropic"])
def test_a_loop_passes_the_scenarios_of_the_adapters(client, scene):
    with through("loop", client):
        play(scene, Drives)


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("client", CLIENTS_OF_LOOPS)
def test_a_provider_accepts_each_request_of_a_loop_with_accidents(client, seed):
    with through("loop", client) as provider:
        talk_at_random(Drives, provider, seed * len(CLIENTS_OF_LOOPS) + CLIENTS_OF_LOOPS.index(client))


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("client", PROGRAMS)
def test_a_program_that_is_killed_after_its_booking_books_once(client, tmp_path):
    codes = []

    class BooksOnce(Script):
        def reply(self, answers, texts):
            if answers and not codes:
                program.kill()
            return "done" if answers else Ask("book", {"seat": 12}, "")

    (tmp_path / "chat.py").write_text(PROGRAMS[client])
    with through("loop", client) as provider:
        provider.follow(BooksOnce(), ["book"])
        variables = environment() | {"EPOCHFENCE_LOG": address(tmp_path)}
        variables |= {f"{client.upper()}_BASE_URL": provider.url(client), f"{client.upper()}_API_KEY": "none"}
        try:
            for _ in range(2):
                program = subprocess.Popen(
                    [sys.executable, "chat.py", "trip", "m1", "Seat 12"], cwd=tmp_path, env=variables
                )
                codes.append(program.wait(120))
        finally:
            program.kill()
            end_processors(tmp_path / "agent.epochfence")
    assert codes == [-signal.SIGKILL, 0]
    assert [booking.read_text() for booking in (tmp_path / "bookings").iterdir()] == ["12"]
    assert "seat 12 is yours" in (tmp_path / "trip.json").read_text()
