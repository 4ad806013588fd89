"""Tests for detecting and limiting the BLAS thread count, in fresh processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

ASK = """
from sparkdl.compiled.blas import multiplies_alone, multiply_alone
first = multiplies_alone()
multiply_alone()
print(first, multiplies_alone())
"""
WITHIN = """
from sparkdl.compiled.blas import multiplies_alone, multiply_alone, multiplying_alone
with multiplying_alone():
    with multiplying_alone():
        pass
    inside = multiplies_alone()
after = multiplies_alone()
with multiplying_alone():
    multiply_alone()
print(inside, after, multiplies_alone())
"""
WITHOUT = """
from sparkdl.compiled import blas
blas.find_spec = lambda name: None
print(blas.multiplies_alone())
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


def test_without_threadpoolctl_the_environment_decides() -> None:
    assert run_script(WITHOUT, OMP_NUM_THREADS="1") == "True"
    assert run_script(WITHOUT) == str(os.cpu_count() == 1)
