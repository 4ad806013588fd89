"""The fixture `one_core`, for tests that train tiny models on several threads.

Such threads mostly pass the interpreter lock to each other, which costs far less on one core than across cores. Tests
that look for races, or that start processes, do not use the fixture.
"""

import os
from contextlib import suppress
from multiprocessing import forkserver

import pytest


@pytest.fixture
def one_core(request):
    """Keep a test's threads on one core, a different one in each test process. sparkdl still counts all cores."""
    if not hasattr(os, "sched_setaffinity") or "spark" in request.fixturenames:
        yield
        return
    cores = os.sched_getaffinity(0)
    process = int(os.environ.get("PYTEST_XDIST_WORKER", str(os.getpid())).removeprefix("gw"))
    os.sched_setaffinity(0, [sorted(cores)[process % len(cores)]])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "sched_getaffinity", lambda _: cores)
        yield
    # Thread pools and the fork server inherit the restriction, and outlive the test that started them.
    for task in [*os.listdir("/proc/self/task"), forkserver._forkserver._forkserver_pid or 0]:
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(task), cores)
