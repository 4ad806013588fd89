"""Tests for compilation on first use, in fresh processes that import sparkdl from a zip and have an empty home."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import sparkdl
from sparkdl.compiled.background import COMMON_KERNELS
from sparkdl.compiled.fingerprint import list_portable_settings

RunProgram = Callable[..., dict[str, Any]]

SUM = """
import numpy as np
from sparkdl.ops.norm import channel_sum
assert channel_sum(np.ones((4, 8), "float32")).tolist() == [4] * 8
"""
FIT = """
import numpy as np, pyarrow as pa, sparkdl
x = np.random.default_rng(0).standard_normal((200, 4)).astype("float32")
table = pa.table({"x": x.tolist(), "y": x.argmax(axis=1)})
spec, training = sparkdl.DataSpec(features=("x",), label="y"), sparkdl.Training(epochs=2, dashboard=False)
model = sparkdl.fit(table, {"name": "mlp", "hidden": [16]}, spec, training=training, workers=2)
result = [model.params.tolist(), model.predict(x).tolist()]
"""
AHEAD_OF_TIME = """
from sparkdl.compiled import __main__ as command
command.list_kernel_modules = lambda: ("sparkdl.ops.fast.dropout",)
command.main(["--worker"])
result = command.main(["--quiet"])
"""
ONE_MODULE_COMMAND = """
import sys
from sparkdl.compiled import __main__ as command
command.list_kernel_modules = lambda: ("sparkdl.ops.fast.dropout",)
command._build_command = lambda args, *options: [sys.executable, __file__, "--only", "float32", *options]
sys.exit(command.main())
"""
PACK = """
import subprocess, sys
from sparkdl.compiled.cache import list_cached_kernels
subprocess.run([sys.executable, "command.py", "--portable", "--export", "exported"], check=True, stdout=sys.stderr)
result = [path.name for path in list_cached_kernels()]
"""
IN_BACKGROUND = """
import pathlib, sys
sys.path[0] = pathlib.Path("ignored")  # as in a script, the working directory is not searched; nor is a Path
from sparkdl.compiled.background import compile_in_background
first, second = compile_in_background.__wrapped__(), compile_in_background.__wrapped__()
result = [first and first.wait(), second, "numba" in sys.modules]
"""
USE_ADAM_KERNEL = """
import sys
from sparkdl.optim import fast
fast._update_adam_moments_kernel.load_or_compile("float32")
result = "numba.np.arraymath" in sys.modules
"""
RAISE_IN_HELPER = """
from sparkdl.compiled.cache import KernelCache
from sparkdl.compiled.kernels import Kernel, inline
@inline
def reject(rows):
    raise ValueError("too many rows", rows)
try:
    Kernel(lambda rows: reject(rows), exact=False, dtypes=(), cache=KernelCache("reject"))(3)
except ValueError as error:
    result = error.args
"""
REPORT = """
import json, sys, sparkdl.compiled
assert ".zip" in sparkdl.__file__
status = sparkdl.compiled.kernel_status()._asdict()
compiled = sum(sum(k.numba_dispatcher.stats.cache_misses.values()) for k in sparkdl.compiled.kernels.KERNELS)
print(json.dumps(status | {"compiled": compiled, "imported": "numba" in sys.modules, "result": vars().get("result")}))
"""


@pytest.fixture(scope="module")
def package_zip(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path, package = tmp_path_factory.mktemp("zip") / "sparkdl.zip", Path(sparkdl.__file__).parent
    with zipfile.ZipFile(path, "w") as archive:
        for source in [*package.rglob("*.py"), *package.rglob("*.json")]:
            archive.write(source, source.relative_to(package.parent))
    return path


@pytest.fixture
def run(package_zip: Path, tmp_path: Path) -> RunProgram:
    """Return a function that runs a program in a new process and reports its kernel status and log."""
    base = {k: v for k, v in os.environ.items() if not k.startswith(("SPARKDL_COMPILED", "NUMBA_", "XDG_CACHE"))}
    base |= {"HOME": str(tmp_path), "PYTHONPATH": str(package_zip)}

    def run_program(program: str, **variables: str) -> dict[str, Any]:
        command, env = [sys.executable, "-c", program + REPORT], base | variables
        done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=600)
        assert done.returncode == 0, done.stderr
        return {**json.loads(done.stdout), "log": done.stderr}

    return run_program


@pytest.mark.long
def test_processes_that_share_a_home_compile_only_the_needed_kernel_once_per_cpu(
    run: RunProgram, tmp_path: Path
) -> None:
    with ThreadPoolExecutor(2) as pool:
        reports = list(pool.map(run, [SUM] * 2))
    assert [(r["path"], r["loaded"], r["log"]) for r in reports] == [("compiled", 1, "")] * 2
    assert sorted(r["compiled"] for r in reports) == [0, 1]
    assert len(list(tmp_path.rglob("*.kernel"))) == 1
    other_cpu = run(SUM, NUMBA_CPU_NAME="generic")
    assert (other_cpu["cpu"], other_cpu["compiled"]) == ("generic", 1)
    assert run(SUM)["compiled"] == 0


@pytest.mark.long
@pytest.mark.versions
def test_first_fit_and_predictions_are_bitwise_identical_to_later_ones(run: RunProgram) -> None:
    cold, warm = run(FIT), run(FIT)
    assert cold["path"] == "compiled", cold["problem"]
    assert cold["compiled"] == cold["loaded"] == warm["loaded"] > 0
    assert (warm["compiled"], warm["compile_s"]) == (0, 0)
    assert cold["result"] == warm["result"]


@pytest.mark.long
def test_one_background_process_per_host_compiles_the_common_kernels(run: RunProgram, tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text("raise SystemExit(3)")  # in the working directory
    assert run(IN_BACKGROUND, TMPDIR=str(tmp_path), SPARKDL_COMPILED="0")["result"] == [None, None, False]
    assert run(IN_BACKGROUND, TMPDIR=str(tmp_path))["result"] == [0, None, False]
    assert all(any(tmp_path.rglob(f"{name}-*.kernel")) for name in COMMON_KERNELS)
    later = run(IN_BACKGROUND + SUM, TMPDIR=str(tmp_path))
    assert (later["result"], later["loaded"], later["compiled"]) == ([None, None, False], 1, 0)


@pytest.mark.long
def test_portable_code_runs_on_this_cpu_without_compiling(run: RunProgram, tmp_path: Path) -> None:
    cache = str(tmp_path / "portable")
    program = "from sparkdl.ops.fast import norm; norm._sum_columns.load_or_compile('float32')"
    for level in list_portable_settings():
        assert run(program, NUMBA_CACHE_DIR=cache, **level)["compiled"] == 1
    report = run(SUM, NUMBA_CACHE_DIR=cache)
    assert (report["loaded"], report["compiled"]) == (1, 0)


@pytest.mark.long
def test_the_driver_uses_the_portable_code_of_a_package_that_is_read_only(run: RunProgram, tmp_path: Path) -> None:
    program = "from sparkdl.ops.fast import norm; norm._sum_columns.load_or_compile('float32')"
    for level in list_portable_settings():
        assert run(program, TMPDIR=str(tmp_path), **level)["compiled"] == 1
    report = run(SUM, TMPDIR=str(tmp_path))
    assert (report["loaded"], report["compiled"]) == (1, 0)


@pytest.mark.long
def test_packing_leaves_no_code_that_the_driver_would_send_to_its_executors(run: RunProgram, tmp_path: Path) -> None:
    (tmp_path / "command.py").write_text(ONE_MODULE_COMMAND)
    assert run(PACK, TMPDIR=str(tmp_path))["result"] == []
    assert len({path.parent for path in tmp_path.glob("exported/*/*.kernel")}) == len(list_portable_settings())


@pytest.mark.long
def test_loading_a_kernel_does_not_import_numbas_library_of_numpy_functions(run: RunProgram) -> None:
    assert [run(USE_ADAM_KERNEL)["result"] for _ in ("compiling", "loading")] == [True, False]


@pytest.mark.long
@pytest.mark.versions
def test_loaded_kernel_raises_its_helpers_error(run: RunProgram) -> None:
    assert [run(RAISE_IN_HELPER)["result"] for _ in ("compiling", "loading")] == [["too many rows", 3]] * 2


@pytest.mark.long
def test_command_compiles_both_dtypes(run: RunProgram) -> None:
    report = run(AHEAD_OF_TIME)
    assert (report["compiled"], report["result"]) == (4, 0)  # the module has two kernels


@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "fix"),
    [
        ("sys.modules['numba'] = None", "pip install numba"),
        ("sys.modules['llvmlite'] = None", "pip install --upgrade numba"),
        ("os.environ['NUMBA_DISABLE_JIT'] = '1'", "NUMBA_DISABLE_JIT is set"),
        ("import numba.core.codegen as c; del c.get_host_cpu_features", "description of the CPU"),
        ("import numba.extending as e; del e.lower_builtin", "the kernels of sparkdl.ops.fast.norm"),
        ("import numba.core.compiler as c; c.compile_extra = None", "the kernel sparkdl.ops.fast.norm._sum_columns"),
    ],
)
def test_unusable_numba_warns_once_and_falls_back_to_numpy(run: RunProgram, setup: str, fix: str) -> None:
    report = run(f"import os, sys; {setup}{SUM}{SUM}")
    assert report["path"] == "numpy"
    assert fix in report["problem"]
    assert report["log"].count(fix) == 1


@pytest.mark.long
def test_opting_out_neither_warns_nor_imports_numba(run: RunProgram) -> None:
    report = run(SUM, SPARKDL_COMPILED="0")
    assert (report["path"], report["problem"], report["log"], report["imported"]) == ("numpy", "", "", False)
