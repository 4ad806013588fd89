"""Tests for the kernel cache: its keys, folders, files and locks."""

from __future__ import annotations

import os
import pkgutil
import platform
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numba
import pytest

from sparkdl.compiled import cache, fingerprint
from sparkdl.compiled.__main__ import main
from sparkdl.compiled.cache import KernelCache, find_writable_folder, hold_compile_lock
from sparkdl.compiled.jit import create_dispatcher
from sparkdl.errors import TrainingError

SIGNATURE = (numba.float32,)


def clear_memoized() -> None:
    for value in [*vars(cache).values(), *vars(fingerprint).values()]:
        if hasattr(value, "cache_clear"):
            value.cache_clear()


@pytest.fixture(autouse=True)
def _empty_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Put all cache locations under `tmp_path`. Creating a file in a location's place makes it unwritable."""
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("SPARK_LOCAL_DIRS", str(tmp_path / "spark"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr(cache, "PACKAGE_ROOT", tmp_path / "package")
    clear_memoized()
    yield
    clear_memoized()


def write_entry(root: Path) -> Path:
    KernelCache("example").write(SIGNATURE, b"code")
    assert read_entry() == b"code"
    (path,) = root.rglob("*.kernel")
    return path


def read_entry() -> bytes | None:
    return KernelCache("example").read(SIGNATURE)


def test_exported_entries_are_found_in_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = write_entry(tmp_path / "home")
    KernelCache("example").export(SIGNATURE, tmp_path / "environment" / cache.ENVIRONMENT_FOLDER)
    original.unlink()
    assert read_entry() is None
    monkeypatch.setattr("sys.prefix", str(tmp_path / "environment"))
    assert read_entry() == b"code"


@pytest.mark.parametrize(("blocked", "expected"), [((), "home"), (("home",), "tmp"), (("home", "tmp"), "spark")])
def test_first_writable_location_is_used(tmp_path: Path, blocked: tuple[str, ...], expected: str) -> None:
    for name in blocked:
        (tmp_path / name).touch()
    assert write_entry(tmp_path).is_relative_to(tmp_path / expected)


def test_user_without_home_uses_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert write_entry(tmp_path).is_relative_to(tmp_path / "tmp")


def test_kernel_runs_with_a_warning_if_nothing_is_writable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("home", "tmp", "spark", "package"):
        (tmp_path / name).touch()
    assert create_dispatcher(lambda x: x + 1, KernelCache("example"))(1) == 2
    assert "Set NUMBA_CACHE_DIR" in caplog.text
    assert main([]) == 1
    assert "Set NUMBA_CACHE_DIR" in capsys.readouterr().err


def test_kernels_built_into_the_package_are_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as build:
        build.setenv("NUMBA_CACHE_DIR", str(tmp_path / "package"))
        assert write_entry(tmp_path / "package").stat().st_mode & 0o777 == 0o644
    clear_memoized()
    assert read_entry() == b"code"


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: path.write_bytes(b""), id="empty"),
        pytest.param(lambda path: path.write_bytes(path.read_bytes()[:-1]), id="truncated"),
        pytest.param(lambda path: path.chmod(0o666), id="world-writable"),
        pytest.param(lambda path: shutil.rmtree(path.parents[1]), id="cache deleted"),
    ],
)
def test_unusable_file_is_ignored_and_replaced(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    damage(path := write_entry(tmp_path))
    assert read_entry() is None
    assert write_entry(tmp_path) == path


def test_files_of_other_users_are_not_trusted(tmp_path: Path) -> None:
    info = write_entry(tmp_path).stat()
    assert not cache._has_trusted_permissions(os.stat_result((*info[:4], os.getuid() + 54321, *info[5:])))


def test_world_writable_folder_is_skipped(tmp_path: Path) -> None:
    write_entry(tmp_path).parent.chmod(0o777)
    clear_memoized()
    assert str(find_writable_folder()).startswith(str(tmp_path / "tmp"))


def test_lock_times_out_and_is_released() -> None:
    with hold_compile_lock("a", 0) as first, hold_compile_lock("b", 0) as other, hold_compile_lock("a", 0.05) as second:
        assert (first, other, second) == (True, True, False)
    with hold_compile_lock("a", 0) as again:
        assert again


def test_compiler_failure_names_the_kernel_and_the_fix() -> None:
    with pytest.raises(TrainingError, match=r"kernel example .*another version of numba"):
        create_dispatcher(lambda x: x.missing, KernelCache("example"))(1)


@pytest.mark.parametrize(
    ("owner", "name", "value", "hit"),
    [
        pytest.param(platform, "platform", lambda: "Linux-4.18", True, id="OS"),
        pytest.param(numba.config, "CPU_NAME", "another", False, id="CPU"),
        pytest.param(numba.config, "CPU_FEATURES", "+sse2", False, id="CPU features"),
        pytest.param(numba.config, "BOUNDSCHECK", 1, False, id="compiler option"),
        pytest.param(numba, "__version__", "0.1", False, id="numba version"),
    ],
)
def test_key_depends_on_cpu_and_compiler_but_not_os_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object, hit: bool
) -> None:
    monkeypatch.setattr(cache, "_hash_portable_target", lambda: None)  # all CPUs of a level share portable code
    write_entry(tmp_path)
    monkeypatch.setattr(owner, name, value)
    clear_memoized()
    assert (read_entry() is not None) == hit


V3, V4 = (",".join(f"+{name}" for name in features) for features in fingerprint._LEVELS.values())


@pytest.mark.parametrize(
    ("features", "expected"),
    [
        pytest.param(f"{V3},+sha,-avx512f", b"x86-64-v3", id="AVX2"),
        pytest.param(f"{V4},+avx512vnni", b"x86-64-v4", id="AVX-512"),
        pytest.param(f"{V3},+avx512f", None, id="incomplete AVX-512"),
        pytest.param("+sse4.2,+avx", None, id="AVX"),
    ],
)
def test_a_cpu_reads_the_portable_code_of_its_level(tmp_path, monkeypatch, features, expected) -> None:
    def use_cpu(name, features):
        monkeypatch.setattr(numba.config, "CPU_NAME", name)
        monkeypatch.setattr(numba.config, "CPU_FEATURES", features)
        clear_memoized()

    for name, level in zip(fingerprint._LEVELS, (V3, V4), strict=True):
        use_cpu(name, level)
        KernelCache("example").write(SIGNATURE, name.encode())
        KernelCache("example").export(SIGNATURE, tmp_path / "package")
    use_cpu("another model", features)
    assert read_entry() == expected


@pytest.mark.parametrize(
    ("kernel", "edited", "old", "new", "changes"),
    [
        ("gelu", "ops.fast.gelu", b'"""Compiled', b'# A comment.\n    """The compiled', False),
        ("gelu", "ops.fast.gelu", b"ONE + tanh_v", b"ONE - tanh_v", True),
        ("gelu", "ops.gelu", b", 0.044715", b", 0.05", True),
        ("activation", "ops.fast.elementary", b"88.02", b"88.0", True),
        ("direct", "compiled.emitter", b"BYTES = 64", b"BYTES = 32", True),
        ("dropout", "compiled.kernels", b'"nsz", ', b"", True),
        ("dropout", "compiled.tiles", b"FMAS_PER_PREFETCH = 48", b"FMAS_PER_PREFETCH = 24", False),
    ],
)
@pytest.mark.quick_sample
def test_key_tracks_code_and_its_dependencies_but_not_prose(
    monkeypatch: pytest.MonkeyPatch, kernel: str, edited: str, old: bytes, new: bytes, changes: bool
) -> None:
    before, get_data = fingerprint.hash_source(f"sparkdl.ops.fast.{kernel}"), pkgutil.get_data

    def get_edited_data(package: str, name: str) -> Any:
        source: Any = get_data(package, name)
        if f"{package}.{name}" != f"sparkdl.{edited}.py":
            return source
        assert old in source
        return source.replace(old, new)

    monkeypatch.setattr(pkgutil, "get_data", get_edited_data)
    clear_memoized()
    assert (fingerprint.hash_source(f"sparkdl.ops.fast.{kernel}") != before) == changes


@pytest.mark.parametrize("fault", [None, "another processor", "writable by others", "damaged"])
def test_an_executor_uses_only_trusted_files_of_the_driver_for_its_processor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str | None
) -> None:
    kernel = KernelCache(f"example-{fingerprint.hash_source('sparkdl.optim.fast')}")
    kernel.write(SIGNATURE, b"code")
    KernelCache("example-outdated").write(SIGNATURE, b"code")
    (path,) = cache.list_cached_kernels()
    if fault == "writable by others":
        path.chmod(0o666)
    if fault == "damaged":
        path.write_bytes(path.read_bytes()[:-1])
    sent = {f"{path.parent.name}/{path.name}": cache.read_trusted_file(path)}
    path.unlink()
    if fault == "another processor":
        monkeypatch.setattr(cache, "hash_compile_target", lambda: "other")
        monkeypatch.setattr(cache, "_hash_portable_target", lambda: "other-level")  # the driver's code may be portable
        cache.find_writable_folder.cache_clear()
    monkeypatch.setattr(cache, "_load_received", dict)
    assert kernel.read(SIGNATURE) is None
    cache.receive_kernels(lambda: sent)
    assert kernel.read(SIGNATURE) == (None if fault else b"code")
