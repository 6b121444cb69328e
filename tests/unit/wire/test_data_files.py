"""Discovery of the bundled schemas."""

from pathlib import Path

import pytest

from epochfence.wire import data_files


def test_a_stray_file_among_the_schema_versions_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = tmp_path / "compat" / "schemas"
    (versions / "1").mkdir(parents=True)
    (versions / "1" / "decision.avsc").touch()
    (versions / ".DS_Store").touch()
    monkeypatch.setattr(data_files, "_find_data_dir", tmp_path.joinpath)

    assert data_files.legacy_schema_names.__wrapped__() == ("earlier/1/decision",)
