"""Tests against real cluster managers, schedulers and stores.

`make test-platforms` downloads the servers, and runs the test files side by side in one network namespace with only a
loopback interface. Each file starts its own servers.
"""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def tools() -> Path:
    """The folder that has one subfolder for each `download` line of scripts/test_platforms.sh."""
    if "SPARKDL_PLATFORM_TOOLS" not in os.environ:
        pytest.skip("run these tests with `make test-platforms`")
    return Path(os.environ["SPARKDL_PLATFORM_TOOLS"])
