"""Registry changes are atomic under crashes and concurrent promotions."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from sparkdl.errors import ConfigError
from sparkdl.lake import Version
from sparkdl.lake.registry import store as module
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import Files, LocalFiles
from tests.support.stores import Killed, MemoryFiles


def add_version(registry: Registry, serves: bool = True, **about: Any) -> Version:
    """Publish a child of the production version and, by default, promote it."""

    def write(folder: str) -> None:
        for name in ("weights", "model"):
            registry.files.write_bytes(f"{folder}/model/{name}", name.encode())

    current = registry.get_production_version()
    before = None if current is None else current.name
    version = registry.publish(write, {"parent": before, **about})
    if serves:
        assert registry.promote(version.name, before, "better")
    return version


def is_complete(version: Version, files: Files) -> bool:
    return files.listdir(version.model_path) == ["model", "weights"]


def state(registry: Registry) -> tuple[str | None, list[str]]:
    """Return the name of the production version and the names of all versions."""
    current = registry.get_production_version()
    versions = registry.versions()
    assert all(is_complete(version, registry.files) for version in versions)
    assert current is None or current in versions
    return None if current is None else current.name, [version.name for version in versions]


def registry_retire(registry: Registry) -> None:
    registry.prune_versions(keep=1)


@pytest.fixture(params=["disk", "object store", "files"])
def registry(request: pytest.FixtureRequest, tmp_path: Path) -> Registry:
    kinds: dict[str, Callable[[], Files]] = {
        "disk": MemoryFiles,
        "object store": lambda: MemoryFiles(atomic=False),
        "files": LocalFiles,
    }
    return Registry(kinds[request.param](), str(tmp_path), "flights")


def test_versions_are_numbered_consecutively(registry: Registry) -> None:
    assert state(registry) == (None, [])
    first, second = add_version(registry, as_of="2013-02-01"), add_version(registry)
    assert state(registry) == ("000002", ["000001", "000002"])
    assert (first.parent, second.parent) == (None, "000001")
    assert registry.version("1").about["as_of"] == "2013-02-01"
    assert [(p.version, p.reason) for p in registry.promotions()] == [("000001", "better"), ("000002", "better")]
    with pytest.raises(ConfigError, match=r"has no version '7'\. Available versions: 000001, 000002"):
        registry.version("7")


def test_rollback_restores_the_parent_and_is_logged(registry: Registry) -> None:
    with pytest.raises(ConfigError, match="no production version"):
        registry.rollback()
    for _ in range(3):
        add_version(registry)
    assert [registry.rollback().name, registry.rollback().name] == ["000002", "000001"]
    with pytest.raises(ConfigError, match=r"000001 .* has no parent"):
        registry.rollback()
    assert registry.rollback("3", "a mistake").name == "000003"
    assert [p.version for p in registry.promotions()] == ["000001", "000002", "000003", "000002", "000001", "000003"]
    assert registry.promotions()[-1].reason == "a mistake"


def test_pruning_keeps_production_and_its_parent(registry: Registry) -> None:
    for _ in range(6):
        add_version(registry)
    registry.rollback("3")
    assert registry.prune_versions(keep=2) == ["000001", "000004"]
    assert state(registry) == ("000003", ["000002", "000003", "000005", "000006"])
    assert registry.prune_versions(keep=2) == []
    assert add_version(registry).name == "000007"


def test_a_failed_writer_leaves_no_version(registry: Registry) -> None:
    def full(folder: str) -> None:
        registry.files.write_bytes(f"{folder}/model/weights", b"half")
        raise OSError("No space left on device")

    add_version(registry)
    with pytest.raises(OSError, match="No space"):
        registry.publish(full, {})
    assert state(registry) == ("000001", ["000001"])


def test_corrupt_promotions_and_versions_are_skipped(registry: Registry, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(3):
        add_version(registry)
    files, root = registry.files, registry.root
    files.write_bytes(f"{root}/serving/000004.json", b'{"version": "0000')
    assert state(registry)[0] == "000003"
    text = files.read_bytes(f"{root}/versions/000003/version.json")
    files.write_bytes(f"{root}/versions/000003/version.json", text.replace(b"000002", b"000001"))
    assert state(registry) == ("000002", ["000001", "000002"])
    assert "000003 of" in caplog.text
    assert "is missing or corrupt; using the previous production version" in caplog.text
    assert add_version(registry).name == "000004"  # a number is never used for something else
    assert state(registry)[0] == "000004"


@pytest.mark.parametrize("how", ["killed before", "killed midway", "error", "lost"])
@pytest.mark.parametrize("atomic", [True, False], ids=["disk", "object store"])
@pytest.mark.parametrize(
    "act",
    [add_version, lambda r: add_version(r, serves=False), Registry.rollback, registry_retire],
    ids=["publish and promote", "publish", "rollback", "retire"],
)
@pytest.mark.long
def test_registry_is_consistent_after_a_crash_at_any_write(
    act: Callable[[Registry], Any], atomic: bool, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At each of its changes of the store in turn, until it survives them all."""
    monkeypatch.setattr("sparkdl.storage.lock.LEASE_S", 0.0)  # of a lock that does not say whose it is

    def fresh() -> Registry:
        registry = Registry(MemoryFiles(atomic), "lake", "flights")
        for _ in range(4):
            add_version(registry)
        registry.rollback()
        return registry

    after = fresh()
    before = state(after)
    act(after)
    possible = [before, state(after)]
    if act is add_version:
        possible.append((before[0], possible[1][1]))  # published, and not yet promoted
    ended = 0
    while True:
        registry = fresh()
        files = registry.files
        assert isinstance(files, MemoryFiles)
        files.calls, files.ends_at, files.how = 0, ended + 1, how
        with suppress(Killed, OSError):
            act(registry)
        if files.calls < files.ends_at:
            break
        ended += 1
        files.restart()
        recovered = state(registry)
        assert recovered[0] in (before[0], possible[1][0])
        if act is not registry_retire:
            assert recovered in possible
        assert {*possible[0][1]} & {*possible[1][1]} <= {*recovered[1]} <= {*possible[0][1]} | {*possible[1][1]}
        # The next run carries on: what it does counts, and nothing half-written stays for long.
        newest = add_version(registry)
        registry.prune_versions(1)
        assert state(registry) == (newest.name, sorted([str(recovered[0]), newest.name]))
        assert {path.split("/")[3] for path in files.contents if "/versions/" in path} == {recovered[0], newest.name}
    assert ended >= 3


def promote_concurrently(registry: Registry, writers: int) -> list[bool]:
    """Promote several versions concurrently, and return each writer's result."""
    current = registry.get_production_version()
    before = None if current is None else current.name
    versions = [add_version(registry, serves=False).name for _ in range(writers)]
    results: dict[str, bool] = {}
    start = threading.Barrier(writers)

    def promote(version: str) -> None:
        start.wait(60)
        results[version] = registry.promote(version, before, "mine is better")

    threads = [threading.Thread(target=promote, args=(version,)) for version in versions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
    winners = [version for version in versions if results[version]]
    current = registry.get_production_version()
    assert current is not None
    assert winners == [current.name]
    return [results[version] for version in versions]


def test_one_concurrent_promotion_wins(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sparkdl.storage.lock.POLL_S", 0.001)
    for _ in range(3):
        assert promote_concurrently(registry, 2).count(True) == 1
    assert len(registry.promotions()) == 3


def test_one_promotion_wins_even_with_an_expired_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that was frozen for long believes that it still has the lock."""
    owner = {"user": "me", "host": "here"}
    frozen = [nullcontext(SimpleNamespace(owner=owner | {"token": str(i)})) for i in range(40)]
    monkeypatch.setattr(module, "Lock", lambda *_: frozen.pop())
    registry = Registry(MemoryFiles(), "lake", "flights")
    for _ in range(5):
        assert promote_concurrently(registry, 8).count(True) == 1


def test_second_run_cannot_take_the_lock(registry: Registry) -> None:
    with (
        registry.lock(),
        pytest.raises(ConfigError, match=r"the registry .*flights is in use by process"),
        registry.lock(),
    ):
        pass
    with registry.lock():
        registry.publish(lambda _: None, {})
        assert registry.promote("000001", None, "promotion does not need the run's lock")
