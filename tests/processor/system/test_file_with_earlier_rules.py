"""A file whose processor applies rules 2 is refused, and goes on whole after the step that the refusal names."""

from tests.releases.earlier_version import VERSION_0_2_0, unpack_commit
from tests.releases.replicas import Fleet
from tests.support.logs.file_log import address, end_processors, proof_of


def test_a_fence_is_refused_beside_0_2_0_and_continues_its_calls_once_that_has_stopped(tmp_path):
    released, path = unpack_commit(VERSION_0_2_0, tmp_path / "released"), tmp_path / "agent.epochfence"
    try:
        with Fleet(tmp_path, EPOCHFENCE_LOG=address(tmp_path)) as fleet:
            old = fleet.start(released)
            assert old.ask("in_step('old', book, 'room')") == "booked"
            assert "stop every program that uses the log" in fleet.start().refusal

            old.kill()
            end_processors(path)
            new = fleet.start()
            assert (new.ask("in_step('old', book, 'room')"), fleet.items()) == ("booked", ["room"])
            assert new.ask("in_transaction('trip', book, 'car')") == "booked"
            assert "was undone" in new.ask("fence.undo_blocking('step/old/1/a/0')")
            assert fleet.items() == ["car"]
            assert "was written by a newer epochfence" in fleet.start(released).refusal
    finally:
        end_processors(path)
    assert proof_of(path).holds
