"""Delta and Iceberg tables as data paths without Spark, and Iceberg's metadata files and catalogs."""

import gzip
import http.server
import json
import pickle
import re
import shutil
import threading
from contextlib import contextmanager
from pathlib import Path

import deltalake
import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog

import sparkdl
from sparkdl._base.security import apply_properties
from sparkdl.data import DataFiles, read_path
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.tables.opening import open_table
from sparkdl.read.tables.scans import TableSource, reraise_as_data_error
from tests.support.s3 import run_s3_server

ROWS = pa.table({"x": [1.0, 2.0, 3.0, 4.0], "city": ["Ulm", "Bonn"] * 2, "y": ["a", "b"] * 2})


def read(path, file_format=None, **options):
    return sorted(x for batch in read_path(DataFiles(path, file_format, options)) for x in batch["x"].to_pylist())


@pytest.fixture
def iceberg(tmp_path):
    """A table in a SQL catalog, whose first row was deleted."""
    catalog = load_catalog("c", type="sql", uri="sqlite:///:memory:", warehouse=tmp_path.as_uri())
    catalog.create_namespace("db")
    table = catalog.create_table("db.t", ROWS.schema)
    table.append(ROWS)
    table.delete("x = 1")
    yield table
    catalog.engine.dispose()


def test_fit_and_predict_take_the_path_of_a_table(tmp_path):
    deltalake.write_deltalake(tmp_path, ROWS, partition_by="city")
    deltalake.DeltaTable(tmp_path).delete("x = 1")
    spec = sparkdl.DataSpec(["x", "city"], "y", valid_fraction=0)
    model = sparkdl.fit(tmp_path, "tabular", spec, training={"epochs": 1}, workers=1)
    assert (sum(model.data.train_counts), len(model.predict(tmp_path))) == (3, 3)


def test_folder_that_contains_a_table_is_rejected(tmp_path):
    deltalake.write_deltalake(tmp_path / "region=eu", ROWS)
    with pytest.raises(DataError, match=r"files of the Delta table .*region=eu"):
        read(tmp_path)


def test_table_of_another_format_is_named(tmp_path):
    (tmp_path / ".hoodie").mkdir()
    with pytest.raises(DataError, match="Hudi table"):
        read(tmp_path)


@pytest.mark.parametrize(("value", "message"), [("2001-01-01", "before the oldest version"), ("soon", "got 'soon'")])
def test_invalid_time_is_rejected(tmp_path, value, message):
    deltalake.write_deltalake(tmp_path, ROWS)
    with pytest.raises(ConfigError, match=f"timestampAsOf.*{message}"):
        read(tmp_path, timestampAsOf=value)


@pytest.mark.long
def test_storage_options_also_serve_to_identify_the_table(monkeypatch):
    with run_s3_server() as s3, monkeypatch.context() as patch:
        deltalake.write_deltalake(f"{s3.url}/t", ROWS, partition_by="city", storage_options=s3.options)
        patch.setenv("AWS_ACCESS_KEY_ID", "denied")
        s3.intercept = lambda request: "403 Forbidden" if "denied" in request["HTTP_AUTHORIZATION"] else None
        # A scan would hold the GIL while it waits for this process's own server.
        assert open_file_dataset(DataFiles(f"{s3.url}/t", options=s3.options)).all_names == ROWS.column_names
        with pytest.raises(DataError, match="files of the Delta table"):
            read(f"{s3.url}/t/city=Ulm", **s3.options)


@pytest.mark.long
def test_folder_of_a_managed_iceberg_table_is_refused_with_its_newest_metadata_file(iceberg, tmp_path):
    with pytest.raises(DataError, match="which version is current") as error:
        read(tmp_path / "db/t")
    assert read(Path(str(error.value).rpartition("The newest is ")[2])) == [2, 3, 4]


@pytest.mark.parametrize("name", ["v10.metadata.json", "v10.gz.metadata.json", "v10.metadata.json.gz"])
@pytest.mark.quick_sample
def test_hadoop_table_is_read_at_its_highest_version_whatever_the_hint(iceberg, tmp_path, name):
    _, second, third = sorted((tmp_path / "db/t/metadata").glob("*.metadata.json"))
    folder = tmp_path / "hadoop/metadata"
    folder.mkdir(parents=True)
    shutil.copy(second, folder / "v9.metadata.json")
    (folder / name).write_bytes(gzip.compress(third.read_bytes()) if "gz" in name else third.read_bytes())
    (folder / "version-hint.text").write_text("9")
    assert read(folder.parent) == [2, 3, 4]


@contextmanager
def serve_rest_catalog(table):
    """Serve one table, to clients that have fetched an OAuth2 token."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(200, {"access_token": "made-up-token", "token_type": "bearer", "expires_in": 3600})

        def do_GET(self):
            if self.headers["Authorization"] != "Bearer made-up-token":
                self.answer(401, {})
            elif "/config" in self.path:
                self.answer(200, {"defaults": {}, "overrides": {}})
            else:
                metadata = json.loads(table.metadata.model_dump_json())
                self.answer(200, {"metadata-location": table.metadata_location, "metadata": metadata, "config": {}})

        def answer(self, status, body):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_scans_of_a_rest_catalog_with_oauth2_reach_executors_without_the_client_secret(iceberg):
    with serve_rest_catalog(iceberg) as url:
        login = {"client_id": "id", "client_secret": "made-up-secret", "token_url": f"{url}/token"}
        options = {"type": "rest", "uri": url, "auth.type": "oauth2"}
        options |= {f"auth.oauth2.{key}": value for key, value in login.items()}
        reader = open_table(TableSource("iceberg", None, "db.t", options))
    sent = pickle.dumps(reader.plan_scans(reader.files, 1))
    assert b"made-up-secret" not in sent
    ((scan, _),) = pickle.loads(sent)
    assert pa.Table.from_batches(scan(["x"]))["x"].to_pylist() == [2, 3, 4]


def test_library_errors_have_no_terminal_colors():
    with pytest.raises(DataError) as caught, reraise_as_data_error("Cannot open t"):
        raise OSError("Generic error\n  \x1b[31m↳\x1b[0m no setting")
    assert str(caught.value) == "Cannot open t: OSError: Generic error ↳ no setting"


def test_table_may_be_named_like_a_text_file(tmp_path):
    deltalake.write_deltalake(tmp_path / "sales.csv", ROWS)
    assert read(tmp_path / "sales.csv") == [1, 2, 3, 4]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["delta", "iceberg", "catalog"])
def test_tables_are_read_with_the_storage_settings_of_the_application(kind, tmp_path, monkeypatch, request):
    monkeypatch.setattr("sparkdl.storage.hadoop_settings.find_classic_session", lambda: None)  # left by other tests
    with run_s3_server() as s3:
        catalog = {"name": "c", "type": "sql", "uri": f"sqlite:///{tmp_path}/catalog.db"}
        if kind == "delta":
            deltalake.write_deltalake(f"{s3.url}/t", ROWS, storage_options=s3.options)
            source = TableSource("delta", f"{s3.url}/t")
        else:
            writer = load_catalog(**catalog, warehouse=s3.url, **{"s3.endpoint": s3.endpoint, "s3.region": "us-east-1"})
            request.addfinalizer(writer.close)
            writer.create_namespace("db")
            table = writer.create_table("db.t", ROWS.schema)
            table.append(ROWS)
            by_path = TableSource("iceberg", table.metadata_location)
            source = by_path if kind == "iceberg" else TableSource("iceberg", None, "db.t", catalog)
        keys = set()
        s3.intercept = lambda call: keys.add(re.search(r"Credential=([\w-]+)", call["HTTP_AUTHORIZATION"])[1])
        settings = {"endpoint": s3.endpoint, "endpoint.region": "us-east-1", "access.key": "site", "secret.key": "b"}
        properties = {f"spark.hadoop.fs.s3a.bucket.{s3.bucket}.{name}": value for name, value in settings.items()}
        with apply_properties(properties):
            reader = open_table(source)
        if kind != "delta":  # its scan would hold the GIL, which this process's server needs
            ((scan, _),) = pickle.loads(pickle.dumps(reader.plan_scans(reader.files, 1)))
            assert pa.Table.from_batches(scan(["x"]))["x"].to_pylist() == [1, 2, 3, 4]
        assert keys == {"site"}
        for name in ("fs.s3a.aws.credentials.provider", "hadoop.security.credential.provider.path"):
            with apply_properties({f"spark.hadoop.{name}": "custom"}), pytest.raises(ConfigError, match=name):
                open_table(source)
