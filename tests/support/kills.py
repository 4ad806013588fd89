"""Writing commands, and a way to stop them with a signal at each of their renames and deletions.

A stopped command runs in a fork of the test process, so it starts at once and shares that process's Spark session.
"""

import functools
import io
import itertools
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable
from typing import NamedTuple

import pandas as pd

import sparkdl
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.lake import Registry
from sparkdl.storage import filesystems
from sparkdl.storage.files import list_paths
from sparkdl.storage.hadoop_files import HadoopFiles
from sparkdl.storage.pinning import is_visible
from tests.support.commands import require_success, run_command

TIMEOUT_S = 600
NOT_REACHED = 77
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

    def stop_at(self, moment):
        """In the command's process, call `moment` before each rename and deletion."""

        def watch(event, arguments):
            if event in ("os.rename", "os.remove", "os.rmdir"):
                path = os.fsdecode(arguments[0])
                if path.startswith(self.url) or not os.path.isabs(path):  # rmtree passes relative names
                    moment()

        def watch_method(method):
            return lambda *arguments: (moment(), method(*arguments))[1]

        sys.addaudithook(watch)
        for name in ("rename", "delete", "write_bytes"):
            setattr(HadoopFiles, name, watch_method(getattr(HadoopFiles, name)))


class Bucket(Store):
    """A folder on an object store, where a rename is a series of copies and deletions."""

    def stop_at(self, moment):
        filesystems._create_bucket_client.cache_clear()  # its connections belong to the parent
        client = resolve_filesystem(self.url)

        class Watched:
            def __getattr__(self, name, store=client._store):
                if name in ("copy", "delete"):
                    moment()
                return getattr(store, name)

        client._store = Watched()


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
TRAIN = "train {config} --data {root}/in --output {root}/model --overwrite"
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
    "report": Command("report {model} --output {root}/report.html"),
    "evaluate": Command("evaluate {model} {root}/in --json {root}/metrics.json"),
    "registry-partition": IN_LAKE(NIGHT, inputs=DAYS[1:], before=(RETRAIN, NIGHT), output="out"),
    "retrain": IN_LAKE(RETRAIN, before=VERSIONS[:1]),
    "rollback": IN_LAKE("registry rollback {root}/registry --name m --version 1", before=VERSIONS),
    "monitor": IN_LAKE("monitor {lake} --as-of 2", before=(VERSIONS[0], NIGHT)),
}


def stop_and_repeat(name, store, folder, number, has_new_input):
    """Stop a command at each moment with the signal `number`, repeat it, and check that no row is lost or repeated.

    `folder` takes local files. Returns the number of moments.
    """
    command = COMMANDS[name]
    words = _prepare(command, store, folder)
    initial = store.read_all()
    source = os.path.commonpath([name.partition("/")[0] for name in command.inputs])
    ids = store.read_ids(source)
    for moment in itertools.count(1):
        store.reset(initial)
        if not _run_until_signal(words, store, number, moment):
            return moment - 1
        expected = ids
        if has_new_input and "/" in command.inputs[-1]:
            store.put_rows(f"{os.path.dirname(command.inputs[-1])}/new.parquet", 9)
            expected = ids + list(range(900, 960))
        result = run_command(*words)
        # Scoring in place is refused if the stopped job had already committed its columns.
        is_done = command.output == source and "already exists" in result.text
        assert result.code == 0 or is_done, (moment, result.text)
        for path in {source, command.output or source}:
            assert store.read_ids(path) == expected, (moment, path)
        assert not [name for name in store.read_all() if ".staging-" in name], moment
        if command.check is not None:
            command.check(store.url)
    raise AssertionError


def _prepare(command, store, folder):
    data = '[data]\nfeatures = ["x"]\nlabel = "y"\ntask = "regression"\nkey = ["id"]\n'
    (folder / "train.toml").write_text(data + TRAINING + 'backend = "threads"\n')
    (folder / "lake.toml").write_text(
        f'{data}{TRAINING}[lake]\npath = "{store.url}/in"\npartition = "day"\ntype = "int"\n'
        f'[registry]\npath = "{store.url}/registry"\nname = "m"\n[monitor]\npath = "{store.url}/out"\n'
    )
    rows = pd.DataFrame({"x": range(20), "y": [0.5, 1.5] * 10})
    spec = sparkdl.DataSpec(["x"], "y", task="regression")
    sparkdl.fit(rows, [sparkdl.nn.Dense(1)], spec, epochs=1, workers=1).save(folder / "model")
    paths = {
        "root": store.url,
        "model": folder / "model",
        "config": folder / "train.toml",
        "lake": folder / "lake.toml",
    }
    for number, name in enumerate(command.inputs):
        if "." in name:
            store.put_rows(name, number)
        else:
            store.files.write_bytes(f"{store.url}/{name}", b"")
    for line in command.before:
        require_success(*line.format(**paths).split())
    return command.line.format(**paths).split()


def _run_until_signal(words, store, number, moment):
    """Run a command in a fork, which gets the signal at its n-th moment. Return whether it got that far."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # of a fork in a process with threads
        pid = os.fork()
    if not pid:
        calls = []

        def count():
            if threading.current_thread() is threading.main_thread():
                calls.append(None)
                if len(calls) == moment:
                    os.kill(os.getpid(), number)

        code = 1
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            store.stop_at(count)
            is_success = run_command(*words).code == 0
            code = 0 if len(calls) >= moment else NOT_REACHED if is_success else 1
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
