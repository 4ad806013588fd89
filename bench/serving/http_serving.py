"""Single-row requests to `sparkdl serve`, against `mlflow models serve` on the same model.

python -m bench.serving.http_serving

The model is the default network on the bundled income table. Each server is one process, and each client sends its next
request when the reply arrives. The target is three times the requests per second, with a lower 99th percentile.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

import numpy as np
import pandas as pd

import sparkdl
from sparkdl.tracking.mlflow_model import package_model

__all__ = ["main"]

INCOME = Path(__file__).resolve().parents[2] / "data/income"
HOST = "127.0.0.1"
START_S = 120
TARGET = 3.0


@contextmanager
def start_server(command: Sequence[str]) -> Iterator[int]:
    """Run a server on a free port, and yield the port once it answers."""
    with socket.create_server((HOST, 0)) as probe:
        port = probe.getsockname()[1]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    env = os.environ | {"PATH": path, "MLFLOW_DISABLE_TELEMETRY": "true", "OPENBLAS_NUM_THREADS": "1"}
    command = [sys.executable, "-m", *command, "--host", HOST, "--port", str(port)]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=env, stdout=quiet, stderr=quiet, start_new_session=True) as process:
        try:
            deadline = time.monotonic() + START_S
            while not answers(port):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"The server did not start: {' '.join(command)}")
                time.sleep(0.2)
            yield port
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)


def answers(port: int) -> bool:
    """Return whether the server replies to a ping."""
    with suppress(OSError), closing(http.client.HTTPConnection(HOST, port)) as connection:
        connection.request("GET", "/ping")
        return connection.getresponse().status == http.HTTPStatus.OK
    return False


def run_client(port: int, bodies: Sequence[bytes], seconds: float, client: int) -> list[float]:
    """Send requests over one connection, and return the duration of each."""
    times: list[float] = []
    end = time.perf_counter() + seconds
    with closing(http.client.HTTPConnection(HOST, port)) as connection:
        for body in cycle(bodies[client:]):
            if (started := time.perf_counter()) > end:
                break
            connection.request("POST", "/invocations", body, {"Content-Type": "application/json"})
            reply = connection.getresponse()
            if reply.status != http.HTTPStatus.OK or len(json.load(reply)["predictions"]) != 1:
                raise RuntimeError(f"A request failed with status {reply.status}.")
            times.append(time.perf_counter() - started)
    return times


def measure(command: Sequence[str], bodies: Sequence[bytes], clients: int, seconds: float) -> tuple[float, float]:
    """Return a server's requests per second, and its 99th percentile in milliseconds."""
    with start_server(command) as port, ThreadPoolExecutor(clients) as pool:
        run_client(port, bodies, 2.0, 0)
        times = np.concatenate(list(pool.map(partial(run_client, port, bodies, seconds), range(clients))))
    return len(times) / seconds, 1000 * float(np.quantile(times, 0.99))


def main(argv: Sequence[str] | None = None) -> int:
    """Print both servers' figures, and return 1 if the target is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=4, help="concurrent connections")
    parser.add_argument("--seconds", type=float, default=10.0, help="time to measure each server")
    args, _ = parser.parse_known_args(argv)
    train, test = (pd.read_csv(INCOME / f"{split}.csv", skipinitialspace=True) for split in ("train", "test"))
    features = [name for name in train if name != "income"]
    model = sparkdl.fit(train, "tabular", sparkdl.DataSpec(features, "income"), training={"epochs": 1})
    records = json.loads(test[features][:1000].to_json(orient="records"))
    bodies = [json.dumps({"dataframe_records": [row]}).encode() for row in records]
    with tempfile.TemporaryDirectory() as folder:
        model.save(f"{folder}/native")
        packaged = str(package_model(model, Path(folder)))
        commands = {
            "sparkdl serve": ["sparkdl", "serve", f"{folder}/native"],
            "mlflow models serve": ["mlflow", "models", "serve", "--env-manager", "local", "-m", packaged],
        }
        results = [measure(command, bodies, args.clients, args.seconds) for command in commands.values()]
    for name, (rate, p99_ms) in zip(commands, results, strict=True):
        print(f"{name:20} {rate:6.0f} requests/s, p99 {p99_ms:.1f} ms")
    (rate, p99_ms), (rival_rate, rival_p99_ms) = results
    print(f"ratio {rate / rival_rate:.1f} (target {TARGET:g})")
    return int(rate < TARGET * rival_rate or p99_ms >= rival_p99_ms)


if __name__ == "__main__":
    sys.exit(main())
