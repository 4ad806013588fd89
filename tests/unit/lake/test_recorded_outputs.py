"""The registry's record of the outputs that an erasure searches."""

import re
from pathlib import Path

import pytest

from sparkdl.errors import ConfigError
from sparkdl.lake import Registry
from sparkdl.lake.registry.outputs import list_outputs, record_output


def test_an_output_that_cannot_be_recorded_is_refused_with_a_remedy_that_works(tmp_path):
    registry = Registry.at(str(tmp_path), "churn")
    blocker = Path(registry.root, "outputs")  # a file in the folder's place also stops root
    blocker.parent.mkdir(exist_ok=True)
    blocker.touch()
    with pytest.raises(ConfigError, match="erasure") as caught:
        record_output(registry, "/data/scored")
    text, path = re.search(r"store the text (\S+) in the file (\S+)\.$", str(caught.value)).groups()
    blocker.unlink()
    blocker.mkdir()
    Path(path).write_text(f"{text}\n")
    record_output(registry, "/data/scored")
    assert list_outputs(registry) == ["file:/data/scored"]
