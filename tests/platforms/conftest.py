"""Tests against real cluster managers and stores. `make test-platforms` downloads the servers and runs these tests.

Test files run side by side in one network namespace with only a loopback interface. Each starts its own servers.
"""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session", autouse=True)
def tools() -> Path:
    """The folder that has one subfolder for each `download` line of scripts/test_platforms.sh."""
    if "SPARKDL_PLATFORM_TOOLS" not in os.environ:
        pytest.skip("run these tests with `make test-platforms`")
    return Path(os.environ["SPARKDL_PLATFORM_TOOLS"])
