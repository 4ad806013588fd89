"""Without hadoop-aws, the session's S3A settings still decide where and how sparkdl reads and writes."""

import pyarrow as pa
import pytest

import sparkdl
from sparkdl.backends.threads import LocalBackend
from sparkdl.errors import ConfigError
from sparkdl.lake.output.tables import create_delta_writer
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.read.spark.location import locate
from sparkdl.read.spark.tables import read_table
from sparkdl.read.tables.scans import TableSource
from sparkdl.storage.filesystems import open_filesystem
from tests.support.s3 import SECRET, run_s3_server

KMS = {"encryption.algorithm": "SSE-KMS", "encryption.key": "made-up-kms-key"}


@pytest.fixture
def configure(spark):
    """A function that sets `fs.s3a.` settings for the test."""
    names = set()

    def apply(settings):
        for name, value in settings.items():
            names.add(f"fs.s3a.{name}")
            spark.conf.set(f"fs.s3a.{name}", value)

    yield apply
    for name in names:
        spark.conf.unset(name)


@pytest.fixture
def s3(configure):
    """The session's server, with the headers of its requests in `seen`. The environment names another server."""
    with run_s3_server() as server, run_s3_server() as other, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL_S3", other.endpoint)
        patch.delenv("AWS_ALLOW_HTTP")
        server.seen = []
        server.intercept = lambda request: server.seen.append(dict(request))
        own = {"endpoint": server.endpoint, "access.key": "session-id", "secret.key": SECRET}
        configure({f"bucket.{server.bucket}.{name}": value for name, value in own.items()})
        yield server
        assert other.requests == []
        assert all("Credential=session-id/" in request["HTTP_AUTHORIZATION"] for request in server.seen)


def test_models_and_checkpoints_are_encrypted_at_the_endpoint_of_the_session(s3, configure, monkeypatch):
    configure(KMS)
    monkeypatch.setenv("AWS_SESSION_TOKEN", "of-other-keys")
    rows = pa.table({"x": [0.0, 1.0] * 20, "y": [0, 1] * 20})
    model = sparkdl.fit(rows, sparkdl.nn.Dense(2), sparkdl.DataSpec(["x"], "y"), training={"epochs": 1}, workers=1)
    model.save(f"{s3.url}/model")
    assert sparkdl.load(f"{s3.url}/model").params.tobytes() == model.params.tobytes()
    for files in (LocalBackend().files(s3.url), open_filesystem(s3.url)):
        files.write_bytes(f"{s3.url}/checkpoint", b"1")
    assert s3.list_kms_keys() == {"made-up-kms-key"}
    assert not any("HTTP_X_AMZ_SECURITY_TOKEN" in request for request in s3.seen)


def test_deltalake_uses_the_settings_of_the_session(spark, s3, configure):
    configure(KMS)
    path = f"{s3.url}/scores"
    create_delta_writer(locate(spark, path), {}).write(spark.range(0, 3, 1, 1), [])
    assert s3.list_kms_keys() == {"made-up-kms-key"}
    configure({"acl.default": "BucketOwnerFullControl"})
    assert read_table(spark, TableSource("delta", path)).count() == 3
    with pytest.raises(ConfigError, match=r"fs\.s3a\.acl\.default"):
        create_delta_writer(locate(spark, path), {})


def test_pyiceberg_uses_the_settings_of_the_session(spark, s3, tmp_path):
    from pyiceberg.catalog.sql import SqlCatalog

    login = {"s3.endpoint": s3.endpoint, "s3.access-key-id": "session-id", "s3.secret-access-key": SECRET}
    with SqlCatalog("c", uri=f"sqlite:///{tmp_path}/c", warehouse=s3.url, **login, **{"s3.region": "us-east-1"}) as c:
        c.create_namespace("db")
        table = c.create_table("db.t", pa.schema({"x": pa.int64()}))
        table.append(pa.table({"x": [1, 2]}))
    assert read_table(spark, TableSource("iceberg", table.metadata_location)).count() == 2


def test_a_setting_without_an_equivalent_is_refused_before_anything_is_written(spark, s3, configure):
    s3.put("old", b"1")
    configure({"acl.default": "BucketOwnerFullControl"})
    files = get_session_filesystem(s3.url, spark)
    assert files.read_bytes(f"{s3.url}/old") == b"1"
    with pytest.raises(ConfigError, match=r"fs\.s3a\.acl\.default.*hadoop-aws"):
        files.create(f"{s3.url}/new", b"2")
    with pytest.raises(ConfigError, match=r"fs\.s3a\.acl\.default"):
        files.room(f"{s3.url}/new")  # commands ask this before they train
    configure({"encryption.algorithm": "CSE-KMS"})
    with pytest.raises(ConfigError, match=r"fs\.s3a\.encryption\.algorithm.*hadoop-aws"):
        get_session_filesystem(s3.url, spark)
    assert s3.read_all() == {"old": b"1"}


def test_the_proxy_is_used(spark, s3, configure):
    with run_s3_server() as proxy:  # records the request and answers it
        configure({"proxy.host": "127.0.0.1", "proxy.port": proxy.endpoint.rpartition(":")[2]})
        proxy.intercept = lambda _: "404 Not Found"
        with pytest.raises(FileNotFoundError):
            get_session_filesystem(s3.url, spark).size(f"{s3.url}/a")
    assert (proxy.requests, s3.requests) == ([f"HEAD {s3.endpoint}/{s3.bucket}/a"], [])


def test_secrets_come_from_the_key_store(spark, s3, configure, tmp_path):
    store = f"localjceks://file{tmp_path}/keys.jceks"
    hadoop = spark._jvm.org.apache.hadoop
    shell = hadoop.security.alias.CredentialShell()
    shell.setConf(hadoop.conf.Configuration())
    words = ["create", "fs.s3a.encryption.key", "-value", "stored-kms-key", "-provider", store]
    assert shell.run(spark._jvm.java.util.regex.Pattern.compile("\n").split("\n".join(words))) == 0
    configure({"encryption.algorithm": "SSE-KMS", "security.credential.provider.path": store})
    get_session_filesystem(s3.url, spark).write_bytes(f"{s3.url}/a", b"1")
    assert s3.list_kms_keys() == {"stored-kms-key"}
