"""HDFS, S3 through hadoop-aws against moto, and Azure through obstore and hadoop-azure against Azurite."""

import base64
import hashlib
import hmac
import os
import re
import signal
import subprocess
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from email.utils import formatdate

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.storage.access import Access
from sparkdl.storage.filesystems import open_filesystem
from sparkdl.storage.hadoop_files import HadoopFiles
from sparkdl.storage.object_store import ObjectStoreFiles
from tests.support.commands import require_success
from tests.support.kills import COMMANDS, Store, stop_and_repeat
from tests.support.s3 import SECRET, run_s3_server
from tests.support.spark_processes import PLAIN_JVM
from tests.support.waits import wait_until

ROWS = pa.table({"x": [float(i % 10) for i in range(100)], "y": [int(i % 10 > 4) for i in range(100)]})
SPEC = sparkdl.DataSpec(["x"], "y")
ACCOUNT = "madeup"
ACCOUNT_KEY = base64.b64encode(b"made-up account key").decode()
CONTAINER = f"abfs://box@{ACCOUNT}.dfs.core.windows.net"  # only a name: all requests go to the configured endpoint


@pytest.fixture(scope="module")
def session(tools, tmp_path_factory):
    """A Spark session with both connectors. It must be the first of its process, to set the class path."""
    from pyspark.sql import SparkSession

    jars = [jar for jar in (tools / "connectors/lib").glob("*.jar") if not jar.name.startswith(("commons-", "http"))]
    jars += (tools / "hadoop/lib").glob("hadoop-client-minicluster-*.jar")
    settings = {
        "spark.driver.extraClassPath": os.pathsep.join(map(str, jars)),
        "spark.driver.extraJavaOptions": PLAIN_JVM,
        "spark.local.dir": tmp_path_factory.mktemp("scratch"),
        "spark.log.level": "OFF",
        "spark.sql.codegen.wholeStage": "false",
        "spark.sql.warehouse.dir": tmp_path_factory.mktemp("warehouse"),
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        yield spark


@pytest.fixture
def s3(session):
    """A bucket that only the session's settings can reach. `uploads` has the headers of each upload."""
    with run_s3_server() as server, run_s3_server() as other:
        server.uploads = []
        server.intercept = lambda request: (
            server.uploads.append(request) if request["REQUEST_METHOD"] == "PUT" else None
        )
        server.url = f"s3a://{server.bucket}"
        server.configure = lambda name, value: session.conf.set(f"fs.s3a.bucket.{server.bucket}.{name}", value)
        for name, value in {
            "endpoint": server.endpoint,
            "endpoint.region": "us-east-1",
            "path.style.access": "true",
            "retry.limit": "0",
            "access.key": "made-up-key-id",
            "secret.key": SECRET,
            "aws.credentials.provider": "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
        }.items():
            server.configure(name, value)
        yield server
        assert other.requests == []


@pytest.fixture(scope="module")
def azurite(tools, tmp_path_factory):
    """The address of a blob service with the container `box`."""
    options = ["--blobHost", "127.0.0.1", "--blobPort", "0", "--silent", "--inMemoryPersistence"]
    command = [
        tools / "azurite/node_modules/.bin/azurite-blob",
        *options,
        "--skipApiVersionCheck",
        "--disableTelemetry",
    ]
    env = os.environ | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}
    with subprocess.Popen(command, env=env, cwd=tmp_path_factory.mktemp("azurite"), stdout=subprocess.PIPE) as server:
        try:
            address = next(match[1] for line in server.stdout if (match := re.search(r"http://(\S+)", line.decode())))
            create_container(address)
            yield address
        finally:
            server.kill()


def create_container(address):
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
    signed = [f"{name}:{value}" for name, value in headers.items()]
    text = "\n".join(["PUT", *[""] * 11, *signed, f"/{ACCOUNT}/{ACCOUNT}/box", "restype:container"])
    signature = base64.b64encode(hmac.digest(base64.b64decode(ACCOUNT_KEY), text.encode(), hashlib.sha256)).decode()
    headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature}"
    request = urllib.request.Request(f"http://{address}/{ACCOUNT}/box?restype=container", headers=headers, method="PUT")
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()


@pytest.fixture
def azure(session, azurite):
    """A new folder in the container, which the session is configured for."""
    for name, value in {
        "abfs.endpoint": azurite,
        "account.hns.enabled": "false",
        "fns.account.service.type": "BLOB",
        "always.use.https": "false",
        "networking.library": "JDK_HTTP_URL_CONNECTION",
        "account.auth.type": "SharedKey",
        "account.key": ACCOUNT_KEY,
    }.items():
        session.conf.set(f"fs.azure.{name}", value)
    return f"{CONTAINER}/{uuid.uuid4().hex}"


def train(data):
    return sparkdl.fit(data, sparkdl.nn.Dense(2), SPEC, training={"epochs": 1}, workers=1)


def check_model_round_trip(model, path):
    model.save(path)
    model.save(path, overwrite=True)
    assert sparkdl.load(path).params.tobytes() == model.params.tobytes()


def count_race_winners(files, folder):
    with ThreadPoolExecutor(2) as pool:
        return {sum(pool.map(files.create, [f"{folder}/lock{i}"] * 2, [b"a", b"b"])) for i in range(10)}


def to_parquet(table):
    sink = pa.BufferOutputStream()
    pq.write_table(table, sink)
    return sink.getvalue().to_pybytes()


def test_s3a_reads_the_data_and_writes_everything_with_its_encryption_and_acl(session, s3):
    s3.put("rows/part.parquet", to_parquet(ROWS))
    s3.configure("encryption.algorithm", "SSE-KMS")
    s3.configure("encryption.key", "made-up-kms-key")
    s3.configure("acl.default", "BucketOwnerFullControl")
    check_model_round_trip(train(session.read.parquet(f"{s3.url}/rows")), f"{s3.url}/model")
    assert {upload.get("HTTP_X_AMZ_SERVER_SIDE_ENCRYPTION_AWS_KMS_KEY_ID") for upload in s3.uploads} == {
        "made-up-kms-key"
    }
    assert {upload.get("HTTP_X_AMZ_ACL") for upload in s3.uploads} == {"bucket-owner-full-control"}


def test_plain_s3a_settings_go_to_obstore(session, s3):
    assert isinstance(get_session_filesystem(s3.url, session), ObjectStoreFiles)
    check_model_round_trip(train(ROWS), f"{s3.url}/model")
    assert HadoopFiles(session).read_bytes(f"{s3.url}/model/model.json") == s3.read_all()["model/model.json"]


def test_one_writer_wins_a_lock_race_on_s3a(session, s3):
    assert count_race_winners(HadoopFiles(session), s3.url) == {1}


def test_hadoop_azure_stores_the_model(session, azure):
    files = get_session_filesystem(azure, session)
    assert isinstance(files, HadoopFiles)
    check_model_round_trip(train(ROWS), f"{azure}/model")


def test_one_writer_wins_a_lock_race_on_hadoop_azure(session, azure):
    assert count_race_winners(get_session_filesystem(azure, session), azure) == {1}


def test_obstore_reaches_azure_with_the_settings_of_the_session(session, azure):
    session.conf.set("fs.abfs.impl", "a.missing.Connector")
    try:
        files = get_session_filesystem(azure, session)
        assert isinstance(files, ObjectStoreFiles)
        check_model_round_trip(train(ROWS), f"{azure}/model")
        assert count_race_winners(files, azure) == {1}
    finally:
        session.conf.unset("fs.abfs.impl")


def test_obstore_reaches_azure_with_the_settings_of_the_environment(azurite, monkeypatch):
    monkeypatch.setattr("sparkdl.storage.filesystems.find_classic_session", lambda: None)
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://{azurite}/{ACCOUNT}")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", ACCOUNT_KEY)
    monkeypatch.setenv("AZURE_ALLOW_HTTP", "true")
    files = open_filesystem(CONTAINER)
    files.write_bytes(f"{CONTAINER}/draft/a", b"1")
    files.rename(f"{CONTAINER}/draft", f"{CONTAINER}/final")
    assert (files.read_bytes(f"{CONTAINER}/final/a"), files.exists(f"{CONTAINER}/draft")) == (b"1", False)


@pytest.fixture(scope="module")
def hdfs(session, tmp_path_factory):
    """The URL of a name node and a data node, which run in the session's JVM."""
    hadoop = session._jvm.org.apache.hadoop
    hadoop.metrics2.lib.DefaultMetricsSystem.setMiniClusterMode(True)
    conf = hadoop.hdfs.HdfsConfiguration()
    conf.set("hadoop.tmp.dir", str(tmp_path_factory.mktemp("hdfs")))
    conf.set("fs.defaultFS", "hdfs://127.0.0.1:0")
    for name in ("namenode.http-address", "datanode.address", "datanode.ipc.address", "datanode.http.address"):
        conf.set(f"dfs.{name}", "127.0.0.1:0")
    hadoop.hdfs.server.namenode.NameNode.format(conf)
    name_node = hadoop.hdfs.server.namenode.NameNode(conf)
    url = f"hdfs://127.0.0.1:{name_node.getNameNodeAddress().getPort()}"
    conf.set("fs.defaultFS", url)
    data_node = hadoop.hdfs.server.datanode.DataNode.createDataNode(None, conf)
    wait_until(data_node.isDatanodeFullyStarted)
    yield url
    data_node.shutdown()
    name_node.stop()


STOPS = [
    ("folder-in-place", signal.SIGKILL, True),
    ("file-in-place", signal.SIGTERM, False),
    ("partitions-in-place", signal.SIGTERM, True),
    ("new-folder", signal.SIGKILL, False),
]


@pytest.mark.parametrize(("name", "number", "has_new_input"), [*STOPS, ("train", signal.SIGKILL, False)])
def test_stopped_command_on_hdfs(hdfs, tmp_path, name, number, has_new_input):
    assert stop_and_repeat(COMMANDS[name], Store(f"{hdfs}/{name}/store"), tmp_path, number, has_new_input)


@pytest.mark.parametrize(("name", "number", "has_new_input"), STOPS[:3])
def test_stopped_command_on_s3(s3, tmp_path, monkeypatch, name, number, has_new_input):
    monkeypatch.setattr(HadoopFiles, "translate_s3a_settings", lambda *_: None)  # obstore does not work in a fork
    assert stop_and_repeat(COMMANDS[name], Store(f"{s3.url}/store"), tmp_path, number, has_new_input)


def test_hdfs_outputs_keep_their_permissions(session, hdfs, tmp_path):
    files, root = HadoopFiles(session), f"{hdfs}/private"
    model = sparkdl.fit(ROWS, [sparkdl.nn.Dense(2)], SPEC, epochs=1, workers=1)
    pq.write_table(ROWS, tmp_path / "rows.parquet")
    entries = session._jvm.org.apache.hadoop.fs.permission.AclEntry.parseAclSpec("user:auditor:r--", True)
    access = Access(0o750, files.read_access(hdfs).owner, "analysts", entries)
    for is_replaced in (False, True):
        model.save(f"{root}/model", overwrite=True)
        model.report().save(f"{root}/report.html")
        for out in ("out", "out.csv"):
            require_success("predict", f"{root}/model", tmp_path / "rows.parquet", f"{root}/{out}", "--overwrite")
        for name in ("model", "model/model.json", "report.html", "out", "out.csv"):
            if is_replaced:
                kept = files.read_access(f"{root}/{name}")
                assert (*kept[:3], str(kept.acl.get(0))) == (*access[:3], "user:auditor:r--"), name
            else:
                files.set_access(f"{root}/{name}", access)
