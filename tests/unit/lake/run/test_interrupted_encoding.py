"""An interrupted run keeps its checkpoints if the new reader option only names the encoding that it assumed."""

from __future__ import annotations

import json

import pytest

from sparkdl.lake.run.warm_start import IDENTITY, _is_same_run
from sparkdl.storage.files import LocalFiles


@pytest.mark.parametrize(("encoding", "is_same"), [("cp1252", True), ("cp1250", False)])
def test_only_the_assumed_encoding_keeps_the_checkpoints(tmp_path, encoding, is_same):
    def identify(**options):
        lake = {"path": "lake", "partition": "day", "format": "csv", "options": options}
        return json.dumps([None, {}, {"lake": lake, "omitted": {}}])

    (tmp_path / IDENTITY).write_text(identify())
    assert _is_same_run(LocalFiles(), str(tmp_path), identify(encoding=encoding)) is is_same
