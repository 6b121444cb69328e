"""The compatibility table reuses a release's outcomes only while nothing that they depend on has changed."""

from tests.releases.table import cache
from tests.support.runner import rotation


def test_another_commit_a_changed_program_and_a_release_run_play_again(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv(rotation.VARIABLE, "1")
    monkeypatch.setattr(cache, "TABLE", tmp_path)
    play = iter("1234").__next__
    assert [cache.play_once(commit, play) for commit in "aab"] == ["1", "1", "2"]
    (tmp_path / "program.py").write_text("changed = True")
    assert cache.play_once("a", play) == "3"
    monkeypatch.setenv(rotation.VARIABLE, rotation.ALL)
    assert cache.play_once("a", play) == "4"
