"""JSON files with embedded checksums."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from sparkdl.storage.files import LocalFiles
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json


@pytest.mark.parametrize("record", [{}, {"a": {}}, {"a": [1, {"crc32": 7}], "b": "}"}], ids=str)
def test_checksum_round_trips_and_detects_changes(tmp_path: Path, record: dict[str, Any]) -> None:
    text, path = encode_checksummed_json(record), tmp_path / "record.json"
    path.write_bytes(text)
    assert read_checksummed_json(LocalFiles(), str(path)) == record
    assert json.loads(text).keys() == {*record, "crc32"}
    path.write_bytes(text.replace(b"{", b'{"x": 1', 1))
    with pytest.raises(ValueError, match="is damaged, or was changed by hand"):
        read_checksummed_json(LocalFiles(), str(path))
