"""Tests for detecting and limiting the BLAS thread count, in fresh processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

ASK = """
from sparkdl.compiled.blas import is_blas_single_threaded, make_blas_single_threaded
first = is_blas_single_threaded()
make_blas_single_threaded()
print(first, is_blas_single_threaded())
"""
WITHIN = """
from sparkdl.compiled.blas import is_blas_single_threaded, make_blas_single_threaded, single_threaded_blas
with single_threaded_blas():
    with single_threaded_blas():
        pass
    inside = is_blas_single_threaded()
after = is_blas_single_threaded()
with single_threaded_blas():
    make_blas_single_threaded()
print(inside, after, is_blas_single_threaded())
"""
IN_THREAD = """
from threading import Thread
from sparkdl.compiled.blas import is_blas_single_threaded, single_threaded_blas
def ask():
    with single_threaded_blas():
        print(is_blas_single_threaded())
ask()
Thread(target=ask).start()
"""


def run_script(script: str, **settings: str) -> str:
    names = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
    env = {name: value for name, value in os.environ.items() if name not in names} | settings
    done = subprocess.run(
        [sys.executable, "-c", script], env=env, check=True, capture_output=True, text=True, timeout=60
    )
    return done.stdout.strip()


def test_omp_num_threads_1_is_detected() -> None:
    assert run_script(ASK, OMP_NUM_THREADS="1") == "True True"


@pytest.mark.skipif((os.cpu_count() or 1) < 2, reason="not applicable to a single core")
def test_multithreaded_blas_can_be_limited() -> None:
    assert run_script(ASK, OMP_NUM_THREADS="2") == "False True"


@pytest.mark.skipif((os.cpu_count() or 1) < 2, reason="not applicable to a single core")
def test_thread_limit_is_reference_counted() -> None:
    assert run_script(WITHIN, OMP_NUM_THREADS="2") == "True False True"


@pytest.mark.long
def test_another_thread_can_set_the_limit_later() -> None:
    assert run_script(IN_THREAD, OMP_NUM_THREADS="2").split() == ["True", "True"]
