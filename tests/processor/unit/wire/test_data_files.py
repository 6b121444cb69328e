"""Discovery of the bundled schemas."""

from pathlib import Path

import pytest

from epochfence.wire import data_files


def test_a_stray_file_among_the_schema_versions_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = tmp_path / "stored" / "schemas"
    (versions / "1").mkdir(parents=True)
    (versions / "1" / "decision.avsc").touch()
    (versions / ".DS_Store").touch()
    monkeypatch.setattr(data_files, "_find_data_dir", tmp_path.joinpath)

    assert data_files.legacy_schema_names.__wrapped__() == ("earlier/1/decision",)


def test_a_bundle_without_the_schemas_is_told_how_to_include_them(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("sys.frozen", True, raising=False)
    monkeypatch.setattr(data_files, "__file__", str(tmp_path / "epochfence" / "wire" / "data_files.py"))

    with pytest.raises(FileNotFoundError, match="--collect-all epochfence"):
        data_files.read_outcome_schema()
