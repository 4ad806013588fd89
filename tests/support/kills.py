"""Writing commands, and a way to stop them with a signal at each of their renames and deletions.

A stopped command usually runs in a fork of the test process, so it starts at once and shares the Spark session.
"""

import contextlib
import functools
import io
import itertools
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pandas as pd
from pyspark import SparkContext, accumulators
from pyspark.sql import SparkSession

import sparkdl
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.lake import Registry
from sparkdl.storage.files import list_paths
from sparkdl.storage.hadoop_files import HadoopFiles
from sparkdl.storage.outputs import replace_rows
from sparkdl.storage.pinning import is_visible, pin_replaced_files
from sparkdl.storage.staging import remove_leftovers
from tests.support.commands import Result, require_success, run_command
from tests.support.spark_processes import environment

TIMEOUT_S = 300
NOT_REACHED = 77
# An erasure has a hundred moments in its private drafts, each of which costs two fits. `train` covers their kinds.
REGISTRY_DRAFT = re.compile(r"/registry/.*(/work/|\.staging-)")
DRAFT_STRIDE = 11
SHARD_FOLDERS = "blockmgr-*/sparkdl-*"
TRAINING = """
[model]
layers = [{ kind = "dense", units = 1 }]
[training]
epochs = 1
workers = 1
dashboard = false
"""


class Store:
    """A folder on any file system."""

    def __init__(self, url):
        self.url = url
        self.files = resolve_filesystem(url)

    def read_all(self):
        names = [name for name in list_paths(self.files, self.url) if not name.endswith("/")]
        return {name: self.files.read_bytes(f"{self.url}/{name}") for name in names}

    def reset(self, contents):
        self.files.delete(self.url)
        for name, data in contents.items():
            self.files.write_bytes(f"{self.url}/{name}", data)

    def put_rows(self, name, number):
        rows = pd.DataFrame({"id": range(100 * number, 100 * number + 60)}).eval("x = id % 7\ny = 2.5 * x")
        data = rows.to_csv(index=False).encode() if name.endswith(".csv") else rows.to_parquet(index=False)
        self.files.write_bytes(f"{self.url}/{name}", data)

    def read_ids(self, path):
        """Return the ids that a reader of `path` sees."""
        ids = []
        for name, data in self.read_all().items():
            if f"{name}/".startswith(f"{path}/") and is_visible(name):
                ids += list((pd.read_csv if name.endswith(".csv") else pd.read_parquet)(io.BytesIO(data)).id)
        return sorted(ids)

    def run(self, words):
        return run_command(*words)

    def run_until_signal(self, words, number, moment):
        """Run a command in a fork, which gets the signal at its n-th moment. Return whether it got that far."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # of a fork in a process with threads
            pid = os.fork()
        if not pid:
            code = 1
            try:
                _receive_accumulators()
                calls = self._send_signal_at(number, moment)
                result = self.run(words)
                os.write(2, result.text.encode())
                code = 0 if len(calls) >= moment else result.code or NOT_REACHED
            finally:
                os._exit(code)
        deadline = time.monotonic() + TIMEOUT_S
        while not (status := os.waitpid(pid, os.WNOHANG))[0]:
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGKILL)
                raise AssertionError(f"the command did not end at moment {moment}")
            time.sleep(0.005)
        code = os.waitstatus_to_exitcode(status[1])
        assert code in (0, -number, NOT_REACHED), (moment, code)
        return code != NOT_REACHED

    def _send_signal_at(self, number, moment):
        """Make this process signal itself before its n-th rename or deletion. Return the list that counts them."""
        calls = []
        drafts = itertools.count()

        def count():
            if threading.current_thread() is threading.main_thread():
                calls.append(None)
                if len(calls) == moment:
                    os.kill(os.getpid(), number)

        def watch(event, arguments):
            if event in ("os.rename", "os.remove", "os.rmdir"):
                path = os.fsdecode(arguments[0])
                if event != "os.rename" and arguments[1] not in (None, -1):  # rmtree passes relative names
                    path = os.readlink(f"/proc/self/fd/{arguments[1]}")
                if path.startswith(self.url) and not (REGISTRY_DRAFT.search(path) and next(drafts) % DRAFT_STRIDE):
                    count()

        def watch_method(method):
            return lambda *arguments: (count(), method(*arguments))[1]

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sys.addaudithook(watch)
        for name in ("rename", "delete", "write_bytes"):
            setattr(HadoopFiles, name, watch_method(getattr(HadoopFiles, name)))
        return calls


class Bucket(Store):
    """A folder that obstore writes, where a rename is a series of copies and deletions.

    obstore does not work in a fork, so a command starts in a new process, and the server sends the signal.
    """

    def __init__(self, server):
        super().__init__(f"{server.url}/store")
        self._server = server

    def run(self, words):
        return rewrite_rows(words[1]) if words[0] == "rewrite" else run_command(*words)

    def run_until_signal(self, words, number, moment):
        calls = []

        def intercept(request):
            if request["REQUEST_METHOD"] in ("DELETE", "POST") or "HTTP_X_AMZ_COPY_SOURCE" in request:
                calls.append(None)
                if len(calls) == moment:
                    process.send_signal(number)

        program = ("-m", "tests.support.kills") if words[0] == "rewrite" else ("-m", "sparkdl")
        with mock.patch.object(self._server, "intercept", intercept):
            process = subprocess.Popen([sys.executable, *program, *words], env=environment())
            code = process.wait(TIMEOUT_S)
        assert len(calls) >= moment or code == 0
        return len(calls) >= moment


def _receive_accumulators():
    """Give a fork its own server for Spark's accumulators, whose updates would otherwise reach the parent."""
    if (context := SparkContext._active_spark_context) is not None:
        token = context._gateway.gateway_parameters.auth_token
        address = accumulators._start_update_server(token, False, None).server_address
        context._javaAccumulator = context._jvm.PythonAccumulatorV2(*address, token)
        context._jsc.sc().register(context._javaAccumulator)


@contextlib.contextmanager
def _restore_session():
    """Undo what a killed fork leaves in the shared session: job tags, settings, cached RDDs, shards and objects."""
    if (spark := SparkSession._instantiatedSession) is None:
        yield
        return
    context = spark.sparkContext
    properties = context._jsc.sc().getLocalProperties().clone()
    settings = spark.conf.getAll
    cached = {*context._jsc.getPersistentRDDs()}
    scratch = Path(context.getConf().get("spark.local.dir"))
    shards = {*scratch.glob(SHARD_FOLDERS)}
    first = context._jvm.java.lang.Object()
    yield
    last = context._jvm.java.lang.Object()
    # py4j numbers its objects, and keeps each until Python releases it. Those of thirty erasures fill the heap.
    for number in range(int(first._target_id[1:]) + 1, int(last._target_id[1:])):
        context._gateway._gateway_client.garbage_collect_object(f"o{number}", enqueue=False)
    context._jsc.sc().setLocalProperties(properties)
    for key, _ in spark.conf.getAll.items() - settings.items():
        if key in settings:
            spark.conf.set(key, settings[key])
        else:
            spark.conf.unset(key)
    for key, rdd in dict(context._jsc.getPersistentRDDs()).items():
        if key not in cached:
            rdd.unpersist()
    for folder in {*scratch.glob(SHARD_FOLDERS)} - shards:
        shutil.rmtree(folder, ignore_errors=True)  # a task of the fork's last job may still use it


def rewrite_rows(path):
    """Do what scoring in place does to a folder, without the Spark connector that a URL needs."""
    files = resolve_filesystem(path)
    remove_leftovers(files, path)
    pinned = pin_replaced_files(files, path)
    with replace_rows(files, path, pinned) as draft:
        for name in pinned:
            files.write_bytes(f"{draft}/part-{secrets.randbelow(10**9)}.parquet", files.read_bytes(f"{path}/{name}"))
    return Result(0, "")


class Command(NamedTuple):
    """A command line, in which {root} is the store.

    Attributes:
        line: The command.
        inputs: The files of rows that exist at first. A new input file goes beside the last one.
        before: Commands that prepare the store.
        output: Where the input's ids must be after the repeat, if the command copies them.
        check: Raises if the output is unusable.
        needs_spark: Whether the command uses Spark for a local folder.
    """

    line: str
    inputs: tuple[str, ...] = ("in/a.parquet", "in/b.parquet")
    before: tuple[str, ...] = ()
    output: str | None = None
    check: Callable[[str], object] | None = None
    needs_spark: bool = False


def load_production(root):
    return sparkdl.load(Registry.at(f"{root}/registry", "m").get_production_version().model_path)


DAYS = ("in/day=1/a.parquet", "in/day=2/b.parquet")
SCORE = "predict {model} {root}/in {root}/out --overwrite"
TRAIN = "train {train} --data {root}/in --output {root}/model --overwrite"
RETRAIN = "retrain {lake} --as-of 2"
NIGHT = "predict --registry {root}/registry --name m --as-of 2 {root}/out"
VERSIONS = ("retrain {lake} --as-of 1", RETRAIN)
IN_LAKE = functools.partial(Command, inputs=DAYS, needs_spark=True, check=load_production)
COMMANDS = {
    "folder-in-place": Command("predict {model} {root}/in {root}/in --overwrite", output="in"),
    "marked-folder-in-place": Command(
        "predict {model} {root}/in {root}/in --overwrite", ("in/_DONE", "in/a.parquet", "in/b.parquet"), output="in"
    ),
    "file-in-place": Command("predict {model} {root}/a.csv {root}/a.csv --overwrite", ("a.csv",), output="a.csv"),
    "new-folder": Command(SCORE, output="out"),
    "folder": Command(SCORE, before=(SCORE,), output="out"),
    "partitions-in-place": Command(
        "predict {model} {root}/in {root}/in --overwrite --partition-by day", DAYS, output="in", needs_spark=True
    ),
    "train": Command(TRAIN, before=(TRAIN,), check=lambda root: sparkdl.load(f"{root}/model")),
    "tune": Command("tune {tune}", check=lambda root: sparkdl.load(f"{root}/model")),
    "init": Command("init --data {root}/in --label y --output {root}/job.toml --overwrite"),
    "report": Command("report {model} --output {root}/report.html"),
    "evaluate": Command("evaluate {model} {root}/in --json {root}/metrics.json"),
    "registry-partition": IN_LAKE(NIGHT, inputs=DAYS[1:], before=(RETRAIN, NIGHT), output="out"),
    "retrain": IN_LAKE(RETRAIN, before=VERSIONS[:1]),
    "rollback": IN_LAKE("registry rollback {lake} --to 1", before=VERSIONS),
    "erase": IN_LAKE("erase {lake} --all --yes --accept-worse --accept-left", before=VERSIONS),
    "monitor": IN_LAKE("monitor {lake} --as-of 2", before=(VERSIONS[0], NIGHT)),
}


def stop_and_repeat(command, store, folder, number, has_new_input, first=1, step=1):
    """Stop a command at each moment with the signal `number`, repeat it, and check that no row is lost or repeated.

    `folder` takes local files. `first` and `step` select a share of the moments. Returns the number of stops.
    """
    words = _prepare(command, store, folder)
    initial = store.read_all()
    source = os.path.commonpath([name.partition("/")[0] for name in command.inputs])
    ids = store.read_ids(source)
    for stops, moment in enumerate(itertools.count(first, step)):
        store.reset(initial)
        with _restore_session():
            if not store.run_until_signal(words, number, moment):
                return stops
        expected = ids
        if has_new_input and "/" in command.inputs[-1]:
            store.put_rows(f"{os.path.dirname(command.inputs[-1])}/new.parquet", 9)
            expected = ids + list(range(900, 960))
        result = store.run(words)
        # Scoring in place is refused if the stopped job had already committed its columns, and a search on other rows.
        is_done = command.output == source and "already exists" in result.text
        if has_new_input and "holds another search" in result.text:
            store.files.delete(f"{store.url}/search")
            result = store.run(words)
        assert result.code == 0 or is_done, (moment, result.text)
        for path in {source, command.output or source}:
            assert store.read_ids(path) == expected, (moment, path)
        assert not [name for name in store.read_all() if ".staging-" in name], moment
        if command.check is not None:
            command.check(store.url)
    raise AssertionError


def _prepare(command, store, folder):
    data = '[data]\nfeatures = ["x"]\nlabel = "y"\ntask = "regression"\nkey = ["id"]\n'
    backend = "" if store.url.startswith("hdfs:") else 'backend = "threads"\n'  # PyArrow would need libhdfs
    (folder / "train.toml").write_text(data + TRAINING + backend)
    (folder / "tune.toml").write_text(
        f'{data}valid_fraction = 0.3\ntrain = "{store.url}/in"\n{TRAINING}'
        f'backend = "threads"\n[output]\nmodel = "{store.url}/model"\n'
        f'overwrite = true\n[tune]\nsampler = "grid"\nfolder = "{store.url}/search"\n'
        '[tune.space]\n"optimizer.lr" = [0.1, 0.2]\n'
    )
    (folder / "lake.toml").write_text(
        f'{data}{TRAINING}[lake]\npath = "{store.url}/in"\npartition = "day"\ntype = "int"\n'
        f'[registry]\npath = "{store.url}/registry"\nname = "m"\n[monitor]\npath = "{store.url}/out"\n'
    )
    rows = pd.DataFrame({"x": range(20), "y": [0.5, 1.5] * 10})
    spec = sparkdl.DataSpec(["x"], "y", task="regression")
    sparkdl.fit(rows, [sparkdl.nn.Dense(1)], spec, epochs=1, workers=1).save(folder / "model")
    paths = {"root": store.url, "model": folder / "model"} | {path.stem: path for path in folder.glob("*.toml")}
    for number, name in enumerate(command.inputs):
        if "." in name:
            store.put_rows(name, number)
        else:
            store.files.write_bytes(f"{store.url}/{name}", b"")
    for line in command.before:
        require_success(*line.format(**paths).split())
    return command.line.format(**paths).split()


if __name__ == "__main__":
    rewrite_rows(sys.argv[2])
