"""Files, locks, models and checkpoints on an S3 server, without Spark."""

import itertools
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.storage.arrow_fs import ArrowFiles
from sparkdl.storage.files import StorageError
from sparkdl.storage.filesystems import arrow_filesystem, open_filesystem
from sparkdl.storage.lock import Lock
from sparkdl.storage.outputs import publish_folder
from tests.support.lakes import day
from tests.support.s3 import run_s3_server


@pytest.fixture
def s3():
    with run_s3_server() as server:
        yield server


@pytest.mark.versions
@pytest.mark.parametrize("scheme", ["s3", "s3a"])
@pytest.mark.long
def test_file_operations_keep_keys_literal(s3, scheme):
    name = "a b%20é=#1"
    root = f"{scheme}://{s3.bucket}/{name}"
    files = open_filesystem(root)
    assert [files.create(f"{root}/x/one", data) for data in (b"1", b"2")] == [True, False]
    files.write_bytes(f"{root}/xy", b"")
    files.rename(f"{root}/x", f"{root}/z")
    assert s3.read_all() == {f"{name}/z/one": b"1", f"{name}/xy": b""}
    assert files.listdir(root) == ["xy", "z"]
    assert [files.exists(f"{root}/{entry}") for entry in ("x", "xy", "z")] == [False, True, True]
    filesystem, path = arrow_filesystem(f"{root}/z/one")
    assert filesystem.open_input_stream(path).read() == files.read_bytes(f"{root}/z/one") == b"1"
    for operation in (files.read_bytes, files.size, files.listdir):
        with pytest.raises(FileNotFoundError, match="/x"):
            operation(f"{root}/x")
    files.delete(root)
    assert s3.read_all() == {}


def test_folder_with_directory_markers_can_be_replaced(s3):
    path = f"{s3.url}/model"
    publish_folder(ArrowFiles(s3.url, filesystem=arrow_filesystem(s3.url)), path, {"nested/a": b"old"})
    assert "model/" in s3.read_all()
    publish_folder(open_filesystem(path), path, {"b": b"new"}, overwrite=True)
    assert {key: data for key, data in s3.read_all().items() if data} == {"model/b": b"new"}


@pytest.mark.long
def test_model_and_checkpoints_are_stored_without_spark(s3):
    rows, spec = day(1), sparkdl.DataSpec(("x", "z"), "y")

    def fit(epochs, **options):
        return sparkdl.fit(rows, sparkdl.nn.Dense(2), spec, training=sparkdl.Training(epochs), workers=1, **options)

    checkpoints = sparkdl.CheckpointPlan(f"{s3.url}/checkpoints")
    fit(1, checkpoints=checkpoints)
    s3.requests.clear()
    fit(2, checkpoints=checkpoints).save(f"s3a://{s3.bucket}/model")
    assert any(request.startswith("GET") and request.endswith(".safetensors") for request in s3.requests)
    np.testing.assert_array_equal(sparkdl.load(f"{s3.url}/model").params, fit(2).params)


@pytest.mark.long
def test_listing_and_deletion_cover_more_than_one_page(s3):
    names = [f"{number:04}" for number in range(1100)]
    for name in names:
        s3.put(f"many/{name}", b"x")
    files, path = open_filesystem(s3.url), f"{s3.url}/many"
    assert files.listdir(path) == [file.name for file in files.walk(path)] == names
    assert len(s3.requests) == 4
    files.delete(path)
    assert s3.read_all() == {}


def race_for_lock(files, path, jobs=3):
    barrier = threading.Barrier(jobs, timeout=120)

    def compete(_):
        barrier.wait()
        try:
            with Lock(files, path, "the registry"):
                barrier.wait()
                return True
        except ConfigError:
            barrier.wait()
            return False

    with ThreadPoolExecutor(jobs) as pool:
        return sum(pool.map(compete, range(jobs)))


@pytest.mark.long
@pytest.mark.parametrize(("stale", "races"), [(False, 20), (True, 8)])
def test_each_lock_race_has_exactly_one_winner(s3, monkeypatch, stale, races):
    monkeypatch.setattr("sparkdl.storage.lock.POLL_S", 0.02)
    files, path = open_filesystem(s3.url), f"{s3.url}/lock"
    for _ in range(races):
        if stale:
            s3.put("lock", json.dumps(Lock(files, path, "").owner | {"born": "an exited process"}).encode())
        assert race_for_lock(files, path) == 1


def test_lock_is_acquired_when_the_response_to_its_write_is_lost(s3):
    lock, attempts = Lock(open_filesystem(s3.url), f"{s3.url}/lock", "the registry"), itertools.count()

    def lose_first_response(request):
        if request["REQUEST_METHOD"] != "PUT" or not request["RAW_URI"].endswith("/lock") or next(attempts):
            return None
        s3.put("lock", json.dumps(lock.owner).encode())
        return "503 Slow Down"

    s3.intercept = lose_first_response
    with lock:
        assert next(attempts) == 2
    assert s3.read_all() == {}


@pytest.mark.parametrize("client", ["ignored", "rejected", "pyarrow"])
def test_without_conditional_writes_one_of_two_simultaneous_jobs_creates_a_file(s3, monkeypatch, client):
    monkeypatch.setattr("sparkdl.storage.filesystems.RETRIES", {"max_retries": 0})
    monkeypatch.setattr("sparkdl.storage.lock.POLL_S", 0.02)
    status = "501 Not Implemented" if client == "rejected" else None
    s3.intercept = lambda request: request.pop("HTTP_IF_NONE_MATCH", None) and status
    files = ArrowFiles(s3.url, filesystem=arrow_filesystem(s3.url)) if client == "pyarrow" else open_filesystem(s3.url)
    assert files.create(f"{s3.url}/first", b"")
    write, both_write, arrivals = files.write_bytes, threading.Barrier(2, timeout=120), itertools.count()

    def write_together(path, data):
        if next(arrivals) < 2:
            both_write.wait()
        write(path, data)

    monkeypatch.setattr(files, "write_bytes", write_together)
    with ThreadPoolExecutor(2) as pool:
        created = list(pool.map(lambda data: files.create(f"{s3.url}/lock", data), (b"0", b"1")))
    assert sorted(created) == [False, True]
    assert s3.read_all() == {"first": b"", "lock": b"%d" % created.index(True)}


@pytest.mark.parametrize("stopped", [{"born": "an exited process"}, {"host": "another"}], ids=["here", "elsewhere"])
def test_the_claim_of_a_killed_job_is_removed(s3, monkeypatch, stopped):
    monkeypatch.setattr("sparkdl.storage.lock.POLL_S", 0.02)
    monkeypatch.setattr("sparkdl.storage.lock.LEASE_S", 0.1 if "host" in stopped else 3600)
    files = ArrowFiles(s3.url, filesystem=arrow_filesystem(s3.url))
    s3.put(".lock.claim-0", json.dumps(Lock(files, "", "").owner | stopped).encode())
    assert files.create(f"{s3.url}/lock", b"1")
    assert s3.read_all() == {"lock": b"1"}


def test_denied_access_is_not_mistaken_for_a_missing_file(s3):
    s3.intercept = lambda request: "403 Forbidden"
    with pytest.raises(StorageError, match=r"403 Forbidden.*model\.json"):
        open_filesystem(s3.url).exists(f"{s3.url}/model.json")


@pytest.mark.parametrize("provider", ["AWS", "AZURE", "GOOGLE"])
def test_the_client_options_of_the_environment_apply(s3, monkeypatch, provider):
    account = {"gcs_base_url": s3.endpoint, "disable_oauth": True}
    account |= dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    variables = {
        "AZURE_STORAGE_ENDPOINT": f"{s3.endpoint}/account",
        "AZURE_STORAGE_ACCOUNT_NAME": "account",
        "AZURE_STORAGE_ACCOUNT_KEY": "bWFkZS11cA==",
        "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account),
        f"{provider}_ALLOW_HTTP": "true",
        f"{provider}_USER_AGENT": "site",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    agents = []
    s3.intercept = lambda request: agents.append(request["HTTP_USER_AGENT"]) or "404 Not Found"
    path = {"AWS": "s3", "AZURE": "abfs", "GOOGLE": "gs"}[provider] + "://box/x"
    with pytest.raises(FileNotFoundError):
        open_filesystem(path).size(path)
    monkeypatch.setenv(f"{provider}_ALLOW_HTTP", "false")
    with pytest.raises(OSError, match="builder error"):
        open_filesystem(path).size(path)
    assert agents == ["site"]


def test_a_missing_client_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.exceptions", None)
    with pytest.raises(ConfigError, match=r"gs://bucket needs obstore.*sparkdl-train\[cloud\]"):
        open_filesystem("gs://bucket/model")
