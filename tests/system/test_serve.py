"""`sparkdl serve` as a process on a loopback port, and its scoring of every task."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

pytest.importorskip("starlette")
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

import sparkdl  # noqa: E402
from sparkdl.errors import DataError  # noqa: E402
from sparkdl.lake import Registry  # noqa: E402
from sparkdl.serve.follower import ModelFollower  # noqa: E402
from sparkdl.serve.protocol import JSON, Query, encode_reply, parse_query  # noqa: E402
from sparkdl.serve.request_log import LogLayout, RequestLog  # noqa: E402
from sparkdl.storage.files import LocalFiles  # noqa: E402
from tests.support.commands import require_success, run_command  # noqa: E402
from tests.support.pretrained import make_images  # noqa: E402
from tests.support.task_cases import CASES, compute_numbers, list_numbers  # noqa: E402

ROOT = Path(__file__).parents[2]
CASE = CASES["classification"]
ROWS = CASE.make_rows(6, 1).select(CASE.columns)
RECORDS = {"dataframe_records": ROWS.to_pylist()}
PROBABILITIES = {"params": {"probability": True}}
TOKEN = "made-up-token"
PATIENCE_S = 120


def train(case=CASE, seed=0):
    return case.fit(case.make_rows(200, 0), training={"epochs": 1, "seed": seed})


@pytest.fixture(scope="module")
def models():
    return [train(seed=seed) for seed in (0, 1)]


@contextmanager
def serve(*arguments, **variables):
    """Yield the process and its port. The environment has no Java."""
    command = [sys.executable, "-m", "sparkdl", "serve", "--port", "0", *map(str, arguments)]
    env = os.environ | {"PYTHONPATH": str(ROOT), "JAVA_HOME": "absent", "PATH": ""} | variables
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            yield process, int(re.search(r"http://[\d.]+:(\d+)/", process.stdout.readline())[1])
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def call(port, body=None, path="/invocations", **headers):
    """Return the status, the parsed body and the headers."""
    body = json.dumps(body) if isinstance(body, dict) else body
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        connection.request("GET" if body is None else "POST", path, body, {"Content-Type": JSON} | headers)
        reply = connection.getresponse()
        text = reply.read().decode()
        return reply.status, json.loads(text) if text.startswith("{") else text, reply.headers


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.fixture(scope="module")
def folder(models, tmp_path_factory):
    path = tmp_path_factory.mktemp("served") / "model"
    models[0].save(path)
    return path


@pytest.fixture(scope="module")
def port(folder):
    with serve(folder, "--max-request-mib", 0.01) as (_, port):
        yield port


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflows_client_gets_the_predictions_of_the_command(port, folder, tmp_path):
    client = pytest.importorskip("mlflow.pyfunc.scoring_server.client").ScoringServerClient("127.0.0.1", port)
    pq.write_table(ROWS, tmp_path / "rows.parquet")
    require_success("predict", folder, tmp_path / "rows.parquet", tmp_path / "out.parquet")
    expected = pq.read_table(tmp_path / "out.parquet")
    client.ping()
    assert client.invoke(ROWS.to_pandas())["predictions"] == expected["prediction"].to_pylist()
    probabilities = client.invoke(ROWS.to_pandas(), {"probability": True}).get_predictions("ndarray")
    np.testing.assert_allclose(probabilities, expected["probability"].to_pylist(), atol=1e-6)


@pytest.mark.parametrize(
    "body",
    [
        RECORDS,
        {"dataframe_split": ROWS.select(["side", "z", "x"]).to_pandas().to_dict("split")},
        {"instances": ROWS.to_pylist()},
        {"instances": ROWS.to_pandas().to_numpy().tolist()},
        {"inputs": ROWS.to_pydict()},
    ],
)
def test_every_layout_gives_the_same_predictions(port, models, body):
    status, reply, headers = call(port, body | PROBABILITIES)
    assert (status, reply["model_version"]) == (200, headers["X-Model-Version"])
    np.testing.assert_allclose(reply["predictions"], models[0].predict(ROWS), atol=1e-6)


def test_csv_single_rows_and_no_rows(port, models):
    labels = models[0].predict_labels(ROWS).tolist()
    assert call(port, ROWS.to_pandas().to_csv(index=False), **{"Content-Type": "text/csv"})[1]["predictions"] == labels
    assert call(port, {"inputs": ROWS.to_pylist()[2]})[1]["predictions"] == labels[2:3]
    assert call(port, {"inputs": []})[1]["predictions"] == []


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"inputs": [{"x": "many", "z": 1, "side": "left"}]}, 400, "'x'"),
        ({"inputs": [{"x": 1, "z": 1, "side": "left"}, {"x": 1, "z": [2], "side": "left"}]}, 400, "column z"),
        ({"inputs": [{"x": 1, "z": {"a": 1}, "side": "left"}]}, 400, "'z'"),
        ({"inputs": [{"x": 1, "side": "left"}]}, 400, "'z'"),
        ({"inputs": [[1, 2]]}, 400, "x, z, side"),
        ({"inputs": "rows.csv"}, 400, "list of rows"),
        ({"inputs": {"x": [1], "z": [1, 2], "side": ["a"]}}, 400, "same length"),
        ({"dataframe_split": {"columns": ["x", "x", "z"], "data": [[1, 2, 3]]}}, 400, "distinct"),
        ({"rows": []}, 400, "exactly one of"),
        (RECORDS | {"params": {"k": 3}}, 400, "probability, named"),
        (RECORDS | {"params": {"probability": "no"}}, 400, "bool"),
        ('{"inputs": [', 400, "valid application/json"),
        (b"\xff", 400, "UTF-8"),
        ({"inputs": ROWS.to_pylist() * 40}, 413, "10,485 bytes"),
    ],
)
def test_a_bad_request_is_explained(port, body, status, text):
    actual, reply, _ = call(port, body)
    assert actual == status
    assert text in reply["message"]
    assert call(port, RECORDS)[0] == 200


def test_other_content_types_are_refused(port):
    for content_type in ("text/plain", "application/json; charset=latin-1"):
        assert call(port, RECORDS, **{"Content-Type": content_type})[0] == 415


def test_the_command_explains_a_used_port_and_an_empty_token(port, folder, monkeypatch):
    assert run_command("serve", folder, "--port", port)[:1] == (2,)
    monkeypatch.setenv("SPARKDL_SERVE_TOKEN", "")
    assert "must not be empty" in run_command("serve", folder, "--port", port).text
    monkeypatch.setenv("SPARKDL_SERVE_TOKEN", TOKEN)
    assert "--allow-anonymous cannot" in run_command("serve", folder, "--port", port, "--allow-anonymous").text


@pytest.mark.parametrize("flags", [(), ("--workers", 2), ("--allow-anonymous",)], ids=["one", "workers", "anonymous"])
def test_beyond_loopback_a_token_is_generated_unless_the_user_declines(folder, flags):
    with serve(folder, "--host", "0.0.0.0", *flags) as (process, port):
        assert [call(port, path=path)[0] for path in ("/ping", "/health")] == [200, 200]
        if "--allow-anonymous" in flags:
            assert call(port, RECORDS)[0] == 200
            return
        assert call(port, RECORDS)[0] == call(port, path="/metrics")[0] == 401
        header = re.search(r"Bearer [\w-]{40,}", process.stdout.readline())[0]
        assert {call(port, RECORDS, Authorization=header)[0] for _ in range(8)} == {200}


def test_the_token_the_queue_and_draining(folder):
    authorized = {"Authorization": f"Bearer {TOKEN}"}
    with serve(folder, "--max-queue", 1, SPARKDL_SERVE_TOKEN=TOKEN) as (process, port):
        assert call(port, RECORDS)[0] == call(port, RECORDS, Authorization="Bearer caf\xe9")[0] == 401
        assert [call(port, path=path)[0] for path in ("/ping", "/health", "/metrics")] == [200, 200, 401]
        body = json.dumps(RECORDS).encode()
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as slow:
            slow.request(
                "POST", "/invocations", body[:9], authorized | {"Content-Type": JSON, "Content-Length": len(body)}
            )
            wait_until(lambda: "sparkdl_pending_requests 1.0" in call(port, path="/metrics", **authorized)[1])
            assert call(port, RECORDS, **authorized)[0] == 503
            metrics = call(port, path="/metrics", **authorized)[1]
            assert 'sparkdl_requests_total{status="401"} 2.0' in metrics
            process.send_signal(signal.SIGTERM)

            def is_closed():
                with socket.socket() as probe:
                    return probe.connect_ex(("127.0.0.1", port)) != 0

            wait_until(is_closed)
            slow.send(body[9:])
            with slow.getresponse() as reply:
                assert len(json.load(reply)["predictions"]) == len(ROWS)
        assert process.wait(PATIENCE_S) == 0


def test_no_request_fails_during_promotions_rollbacks_and_a_damaged_version(models, tmp_path):
    registry = Registry.at(tmp_path, "m")
    names = [registry.publish(lambda path, m=m: m.save(f"{path}/model"), {}).name for m in (*models, models[0])]
    expected = {name: model.predict(ROWS) for name, model in zip(names, models, strict=False)}
    next(Path(registry.version(names[2]).model_path).glob("*.safetensors")).write_bytes(b"damaged")
    registry.promote(names[0], None, "first")
    replies = []
    done = threading.Event()
    with serve("--registry", tmp_path, "--name", "m", "--poll-s", 0.02) as (_, port):

        def load():
            while not done.is_set():
                try:
                    replies.append(call(port, RECORDS | PROBABILITIES)[:2])
                except OSError as e:
                    replies.append((None, e))

        clients = [threading.Thread(target=load) for _ in range(2)]
        for client in clients:
            client.start()
        try:
            for turn in range(1, 21):
                name = names[turn % 2]
                assert registry.promote(name, names[0], "better") if turn % 2 else registry.rollback(name)
                wait_until(lambda name=name: call(port, RECORDS)[1]["model_version"] == name)
            registry.promote(names[2], names[0], "damaged")
            wait_until(lambda: "sparkdl_load_failures 0.0" not in call(port, path="/metrics")[1])
            assert call(port, RECORDS)[1]["model_version"] == names[0]
        finally:
            done.set()
            for client in clients:
                client.join()
    assert {status for status, _ in replies} == {200}
    assert {reply["model_version"] for _, reply in replies} == expected.keys()
    for _, reply in replies:
        np.testing.assert_allclose(reply["predictions"], expected[reply["model_version"]], atol=1e-6)


@pytest.mark.parametrize("name", CASES)
def test_every_task_is_served_and_logged(name, tmp_path):
    case = CASES[name]
    model = train(case)
    rows = case.make_rows(80, 1).select(case.columns)
    served = ModelFollower(lambda: ("1", model)).current
    params = {"probability": True} if model.classes else {}
    query = parse_query(json.dumps({"inputs": rows.to_pydict(), "params": params}).encode(), JSON, served.columns)
    reply = json.loads(encode_reply(served.predict(query), served.version))
    if model.data.spec.has_answers:
        assert reply["predictions"] == list(model.predict(rows))
    else:
        numbers = list_numbers(reply["predictions"])
        np.testing.assert_allclose(numbers, compute_numbers(model, rows), rtol=1e-4, atol=1e-6)
    query = query._replace(params={})
    predictions, outputs = served.predict_for_log(query)
    assert encode_reply(predictions, "1") == encode_reply(served.predict(query), "1")
    log = RequestLog(LocalFiles(), str(tmp_path), LogLayout())
    log.add(served, query.rows, outputs, 1)
    log.flush()
    assert len(pq.read_table(tmp_path)[model.bound_task.result_column].drop_null()) == len(predictions)
    assert served.count_refused_rows(served.excerpt(query)) == (0, "")
    if case.section == "data":
        tolerant = ModelFollower(lambda: ("1", model.with_invalid_rows_allowed())).current
        good, bad = query.rows[0], query.rows[0] | {case.columns[0]: {"a": 1}}
        for params in ({}, {"probability": True}, {"named": True}):
            mixed, alone, expected = (
                json.loads(encode_reply(tolerant.predict(Query(part, params)), "1"))["predictions"]
                for part in ([bad, good], [bad], [good])
            )
            assert mixed[0] == alone[0] != mixed[1]
            np.testing.assert_allclose(list_numbers(mixed[1]), list_numbers(expected[0]), rtol=1e-4, atol=1e-6)
        assert tolerant.count_refused_rows(Query([bad, good], {}))[0] == 1


def test_a_skipped_row_is_null():
    model = train(CASES["regression"]).with_invalid_rows_allowed()
    rows = [{"x": x, "z": 1, "side": "left"} for x in ("many", "1.5", 1.5)]
    query = parse_query(json.dumps({"instances": rows}).encode(), JSON, list(rows[0]))
    reply = json.loads(encode_reply(ModelFollower(lambda: ("1", model)).current.predict(query), "1"))
    expected = [pytest.approx(model.predict(rows[2:]).item())]
    assert reply["predictions"] == [[None], expected, expected]


def test_a_model_that_was_trained_on_paths_opens_none_from_a_request(tmp_path, monkeypatch):
    monkeypatch.setenv("SPARKDL_IMAGE_PATHS", "1")
    paths = [tmp_path / f"{i}.png" for i in range(3)]
    for path in paths:
        path.write_bytes(make_images()[0])
    rows = pa.table({"image": list(map(str, paths)), "y": ["a", "b", "a"]})
    spec = sparkdl.DataSpec(["image"], "y", image="encoded", shape=(40, 57, 3))
    model = sparkdl.fit(rows, "mlp", spec, training={"epochs": 1}, workers=1)
    served = ModelFollower(lambda: ("1", model)).current
    encoded = base64.b64encode(paths[0].read_bytes()).decode()
    np.testing.assert_allclose(
        served.predict(Query([{"image": encoded}], {"probability": True})), model.predict(rows)[:1], atol=1e-6
    )
    for value in (str(paths[0]), paths[0].as_uri(), {"path": str(paths[0]), "bytes": None}, [str(paths[0])]):
        with pytest.raises(DataError, match="opens no path"):
            served.predict(Query([{"image": value}], {}))


@pytest.mark.parametrize("name", ["classification", "autoencoder", "text_pairs", "forecasting", "recommendation"])
def test_any_json_value_in_any_column_is_scored_or_refused(name):
    case = CASES[name]
    served = ModelFollower(lambda: ("1", train(case))).current
    rows = case.make_rows(40, 1).select(case.columns).to_pylist()[:12]
    values = [None, True, 1.5, 10**30, float("inf"), "", "text", "\ud800", [], [1, "a"], [[1]], {}, {"a": 1}]
    crashes = []
    for column, value, count in itertools.product(case.columns, values, (1, 2, 12)):
        changed = [row | {column: value} if i == 0 or count == 12 else row for i, row in enumerate(rows[:count])]
        try:
            encode_reply(served.predict(Query(changed, {})), "1")
        except DataError:
            pass
        except Exception as e:
            crashes.append(f"{column}={value!r} in {count}: {type(e).__name__} {str(e)[:60]}")
    assert not crashes, "\n".join(crashes)


def test_requests_are_logged_with_the_keys_and_slices_of_the_configuration(models, tmp_path):
    settings = {
        "lake": {"partition": "hour", "type": "timestamp"},
        "monitor": {"key": ["id"]},
        "evaluation": {"slices": ["shop"]},
    }
    registry = Registry.at(tmp_path, "m")
    registry.promote(
        registry.publish(lambda path: models[0].save(f"{path}/model"), {"config": settings}).name, None, ""
    )
    extra = {"id": 7, "shop": "\ud800", "hour": "../..", "note": [1], "secret": "not logged"}
    options = ("--registry", tmp_path, "--name", "m", "--log", tmp_path / "log", "--log-columns", "note,hour")
    with serve(*options) as (process, port):
        labels = call(port, {"instances": [row | extra for row in ROWS.to_pylist()]})[1]["predictions"]
        with_long_cells = ROWS.to_pandas().assign(document="word " * 30_000).to_csv(index=False)
        assert call(port, with_long_cells, **{"Content-Type": "text/csv"})[0] == 200
        assert call(port, {"instances": [{"x": "many"}]})[0] == 400
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
    files = sorted((tmp_path / "log").glob("*/*"))
    assert all(re.fullmatch(r"hour=\d{4}-\d\d-\d\d \d\d%3A00%3A00", path.parent.name) for path in files)
    logged = pa.concat_tables(pq.ParquetFile(path).read() for path in files)
    assert logged.column_names == [*CASE.columns, "id", "shop", "note", "prediction", "probability", "model_version"]
    assert logged["prediction"].to_pylist() == 2 * labels == 2 * models[0].predict_labels(ROWS).tolist()
    assert logged["x"].cast("double").to_pylist() == 2 * ROWS["x"].to_pylist()
    assert logged["id"].to_pylist() == ["7"] * len(ROWS) + [None] * len(ROWS)
    np.testing.assert_allclose(logged["probability"][: len(ROWS)].to_pylist(), models[0].predict(ROWS), atol=1e-6)


def read_metrics(port, **headers):
    lines = call(port, path="/metrics", **headers)[1].splitlines()
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if not line.startswith("#")}


def test_the_version_route_answers_mlflows_client(port):
    assert call(port, path="/version")[:2] == (200, sparkdl.__version__)
    assert call(port, path="/health")[1]["status"] == "ok"


HEAD = b"POST /invocations HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"


def read_until_closed(connection):
    received = b""
    with suppress(ConnectionResetError):
        while chunk := connection.recv(1 << 20):
            received += chunk
    return received


@pytest.mark.parametrize("expect", [b"", b"Expect: 100-continue\r\n"])
def test_an_oversized_body_is_refused_before_it_is_sent(port, expect):
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        connection.sendall(HEAD + expect + b"Content-Length: 1000000000\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 413")


def test_a_client_that_sends_an_oversized_body_anyway_gets_the_reason(port):
    assert call(port, b" " * 20_000_000)[0] == 413
    assert call(port, iter([b" " * 4000] * 100))[0] == 413  # chunked


def test_stalled_clients_are_dropped(folder):
    stalls = {
        b"": b"",
        HEAD: b"",
        HEAD + b"Content-Length: 99\r\n\r\n{": b"408",
        HEAD + b"Content-Length: 99999999\r\n\r\n{": b"413",
        b"GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n": b"200",
    }
    with serve(folder, "--timeout-s", 1) as (process, port), ExitStack() as stack:

        def connect():
            return stack.enter_context(socket.create_connection(("127.0.0.1", port), 60))  # less than the keep-alive

        connections = [connect() for _ in stalls]
        for connection, sent in zip(connections, stalls, strict=True):
            connection.sendall(sent)
        connections[-1].recv(1, socket.MSG_PEEK)
        connections[-1].sendall(HEAD)  # the second request of a connection
        assert [read_until_closed(connection)[9:12] for connection in connections] == list(stalls.values())

        trickle = connect()
        trickle.sendall(HEAD + b"X-Slow: ")
        with pytest.raises(ConnectionError):
            wait_until(lambda: trickle.sendall(b"a"))

        deaf = stack.enter_context(socket.socket())
        deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        deaf.connect(("127.0.0.1", port))
        body = json.dumps({"inputs": [[0, 0, "left"]] * 100_000, "params": {"named": True}}).encode()
        deaf.sendall(HEAD + b"Content-Length: %d\r\n\r\n" % len(body) + body)
        assert deaf.recv(12) == b"HTTP/1.1 200"
        descriptors = Path(f"/proc/{process.pid}/fd")
        count = len(list(descriptors.iterdir()))
        wait_until(lambda: len(list(descriptors.iterdir())) < count)
        assert not read_until_closed(deaf).endswith(b'"}')
        assert call(port, RECORDS)[0] == 200


def list_workers(process):
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    return [int(pid) for pid in children if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes()]


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@contextmanager
def pause(pid):
    """Leave the new connections to the other workers."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_workers_hold_switch_count_and_log_as_one_server(models, tmp_path):
    narrow = sparkdl.fit(CASE.make_rows(200, 0), "tabular", sparkdl.DataSpec(["x"], "y"), training={"epochs": 1})
    registry = Registry.at(tmp_path, "m")
    old, new = (registry.publish(lambda path, m=m: m.save(f"{path}/model"), {}).name for m in (narrow, models[0]))
    registry.promote(old, None, "first")
    options = ("--registry", tmp_path, "--name", "m", "--poll-s", 0.05, "--log", tmp_path / "log", "--workers", 2)
    with serve(*options, SPARKDL_SERVE_TOKEN=TOKEN) as (process, port):
        authorized = {"Authorization": f"Bearer {TOKEN}"}
        versions = []

        def post(rows):
            versions.append(call(port, {"inputs": rows}, **authorized)[1]["model_version"])
            return versions[-1]

        first, second = list_workers(process)
        with pause(second):
            post([{"x": 1}])
        registry.promote(new, old, "more features")
        with pause(first):  # this worker has not seen the request
            wait_until(lambda: call(port, path="/health")[1]["production_version"] == new)
        wait_until(lambda: call(port, path="/health")[1]["held"])
        with pause(first):
            status, health, _ = call(port, path="/health")
            assert (status, health["status"], health["workers"]) == (200, "degraded", 2)
            assert health["held"] == {"version": new, "reason": "refuses_requests"}
            assert "'z'" in call(port, path="/health", **authorized)[1]["held"]["message"]
            assert call(port, path="/ping")[0] == 200
            assert post([{"x": 1}]) == old
            metrics = read_metrics(port, **authorized)
        assert metrics[f'sparkdl_held_version{{reason="refuses_requests",version="{new}"}}'] >= 1
        assert metrics['sparkdl_requests_total{status="200"}'] == metrics["sparkdl_request_seconds_count"] == 2
        wait_until(lambda: post(ROWS.to_pylist()[:1]) == new)
        wait_until(lambda: f'sparkdl_model_info{{version="{old}"}}' not in read_metrics(port, **authorized))
        assert read_metrics(port, **authorized)["sparkdl_rows_total"] == len(versions)
        os.killpg(process.pid, signal.SIGTERM)  # as systemd does
        assert process.wait(PATIENCE_S) == 0
    logged = [pq.read_table(path)["model_version"].to_pylist() for path in (tmp_path / "log").glob("*/*")]
    assert sorted(itertools.chain(*logged)) == sorted(versions)


@pytest.mark.parametrize("victim", ["worker", "parent"])
def test_no_worker_outlives_a_killed_process(folder, tmp_path, capfd, victim):
    with serve(folder, "--workers", 2, "--log", tmp_path) as (process, port):
        workers = list_workers(process)
        for pid in workers:
            with pause(pid):
                assert call(port, RECORDS)[0] == 200
        os.kill(workers[0] if victim == "worker" else process.pid, signal.SIGKILL)
        code = process.wait(PATIENCE_S)
        wait_until(lambda: not any(map(is_running, workers)))
    assert len(pq.read_table(tmp_path)) == len(ROWS) * (1 if victim == "worker" else 2)
    if victim == "worker":
        errors = capfd.readouterr().err
        assert code == 1
        assert f"(process {workers[0]}) was killed by signal 9" in errors
        assert f"lost {len(ROWS)} rows" in errors


def test_workers_that_cannot_start_give_one_error(tmp_path):
    done = run_command("serve", "--registry", tmp_path, "--name", "m", "--port", 0, "--workers", 2)
    assert (done[0], done.text.count("no production version")) == (2, 1)


def test_rows_that_were_never_written_are_reported_at_the_exit(folder, tmp_path, capfd):
    expired = tmp_path / "log/day=2020-01-01" / f"requests-{'0' * 32}.parquet"
    expired.parent.mkdir(parents=True)
    expired.touch()
    with serve(folder, "--log", tmp_path / "log", "--log-keep-days", 30) as (process, port):
        wait_until(lambda: not expired.parent.exists())
        shutil.rmtree(tmp_path / "log")
        (tmp_path / "log").touch()
        assert call(port, RECORDS)[0] == 200
        assert read_metrics(port)["sparkdl_log_buffered_rows"] == len(ROWS)
        process.terminate()
        assert process.wait(PATIENCE_S) == 1
    errors = capfd.readouterr().err
    assert f"lost {len(ROWS)} rows" in errors
    assert "stores no key" in errors


def test_the_log_takes_the_key_of_a_promoted_version(models, tmp_path):
    registry = Registry.at(tmp_path, "m")
    old, new = (
        registry.publish(lambda path: models[0].save(f"{path}/model"), {"config": settings}).name
        for settings in ({}, {"monitor": {"key": ["id"]}})
    )
    registry.promote(old, None, "first")
    body = {"inputs": [ROWS.to_pylist()[0] | {"id": 7}]}
    with serve("--registry", tmp_path, "--name", "m", "--poll-s", 0.05, "--log", tmp_path / "log") as (process, port):
        registry.promote(new, old, "a key")
        wait_until(lambda: call(port, path="/ping")[2]["X-Model-Version"] == new)
        assert call(port, body)[0] == 200
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
    assert pq.read_table(tmp_path / "log")["id"].to_pylist() == ["7"]


def test_a_withdrawn_or_erased_version_is_not_held_but_a_pruned_one_is(models, tmp_path):
    narrow = sparkdl.fit(CASE.make_rows(200, 0), "tabular", sparkdl.DataSpec(["x"], "y"), training={"epochs": 1})
    registry = Registry.at(tmp_path, "m")
    damaged, wide, bad, erased, retrained = (
        registry.publish(lambda path, m=m: m.save(f"{path}/model"), {})
        for m in (narrow, models[0], narrow, narrow, models[0])
    )
    next(Path(damaged.model_path).glob("*.safetensors")).write_bytes(b"damaged")
    for previous, version in itertools.pairwise([None, damaged.name, wide.name, bad.name]):
        registry.promote(version, previous, "")
    with serve("--registry", tmp_path, "--name", "m", "--poll-s", 0.05, "--hold-s", 1000) as (_, port):

        def wait_for(status, version):
            wait_until(lambda: call(port, {"inputs": [{"x": 1}]})[0] == status)
            assert call(port, path="/health")[1]["model_version"] == version.name

        wait_for(200, bad)
        registry.rollback(wide.name)
        wait_for(400, wide)
        registry.promote(erased.name, wide.name, "")
        wait_until(lambda: call(port, path="/health")[1]["model_version"] == erased.name)
        wait_for(200, erased)
        registry.promote(retrained.name, erased.name, "")
        wait_until(lambda: call(port, path="/health")[1]["held"])
        shutil.rmtree(erased.folder)
        registry.pin("to see that the server has checked the registry")
        wait_until(lambda: call(port, path="/health")[1]["pinned"])
        wait_for(200, erased)
        registry.erase_versions([erased.name], "a request")
        wait_for(400, retrained)
        registry.rollback(damaged.name)
        wait_for(503, retrained)
        assert call(port, path="/ping")[0] == 503
