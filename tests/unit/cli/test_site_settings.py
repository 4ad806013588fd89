"""A site's security settings apply to commands that start no Spark session."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from sparkdl.__main__ import main
from sparkdl._base import credentials
from sparkdl._base.security import get_security, parse_security
from sparkdl.cli._hadoop_site import read_hadoop_site
from sparkdl.data.shards import writer
from sparkdl.errors import ConfigError
from tests.support.s3 import run_s3_server
from tests.support.spark_processes import environment

YARN_FILTERS = ("org.apache.spark.deploy.yarn.AmIpFilter", "org.apache.hadoop.yarn.server.webproxy.amfilter.AmIpFilter")
TRAIN = [
    "train",
    "--data",
    "rows.csv",
    "--label",
    "y",
    "--set",
    "training.backend=threads",
    "--set",
    "training.epochs=1",
]
WARN = """
import argparse, logging
from sparkdl._base.security import parse_security
from sparkdl.cli.command import run_command_reporting_errors
parse_security({"spark.redaction.string.regex": "card-[0-9]+"})
run_command_reporting_errors(lambda _: logging.warning("cannot parse %r", "card-12"), argparse.Namespace(verbose=False))
"""


@pytest.mark.parametrize("name", YARN_FILTERS)
def test_the_filter_that_spark_adds_on_yarn_is_no_setting_of_the_site(name: str) -> None:
    assert parse_security({"spark.ui.filters": name}).ui_guard == ""
    assert parse_security({"spark.ui.filters": f"{name}, com.example.Login"}).ui_guard == "spark.ui.filters"


@pytest.mark.long
def test_a_local_backend_encrypts_as_the_defaults_say(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    # Other tests may have left a session, whose settings would take precedence.
    for module in ("_base.security", "storage.filesystems", "storage.session"):
        monkeypatch.setattr(f"sparkdl.{module}.find_classic_session", lambda: None)
    monkeypatch.setattr("sparkdl.api.filesystem.get_active_session", lambda: None)
    Path("rows.csv").write_text("x,y\n" + "".join(f"{i},{i % 2}\n" for i in range(40)))
    Path("spark-defaults.conf").write_text(
        "spark.io.encryption.enabled true\nspark.hadoop.fs.s3a.encryption.key made-up-kms-key\n"
    )
    setting = "<name>fs.s3a.encryption.algorithm</name><value>SSE-KMS</value>"
    Path("core-site.xml").write_text(f"<configuration><property>{setting}</property></configuration>")
    encrypted = []
    create = writer.EncryptingWriter
    monkeypatch.setattr(writer, "EncryptingWriter", lambda path, key: encrypted.append(path) or create(path, key))
    with run_s3_server() as s3:
        assert main([*TRAIN, "--output", f"{s3.url}/model"]) == 0
        assert s3.list_kms_keys() == {"made-up-kms-key"}
    assert encrypted
    assert not get_security().encrypts_disks


@pytest.mark.long
def test_warnings_are_masked() -> None:
    done = subprocess.run([sys.executable, "-c", WARN], env=environment(), capture_output=True, text=True, check=True)
    assert done.stderr == "WARNING root: cannot parse '***'\n"


def test_hadoop_files_are_found_through_spark_env_and_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    monkeypatch.setenv("SITE_KEY", "made-up")
    (tmp_path / "hadoop").mkdir()
    (tmp_path / "spark-env.sh").write_text(f"export HADOOP_CONF_DIR={tmp_path}/hadoop\n")
    (tmp_path / "hadoop/keys.xml").write_text(
        '<configuration><property name="a" value="${env.SITE_KEY}"/></configuration>'
    )
    (tmp_path / "hadoop/core-site.xml").write_text(
        '<configuration xmlns:xi="http://www.w3.org/2001/XInclude"><xi:include href="keys.xml"/>'
        '<xi:include href="absent.xml"><xi:fallback/></xi:include>'
        "<property><name> b </name><value>${a}/${env.ABSENT:-x}</value></property></configuration>"
    )
    assert read_hadoop_site() == {"spark.hadoop.a": "made-up", "spark.hadoop.b": "made-up/x"}


@pytest.mark.parametrize("pattern", [r"pin|(?i)CARD-\d+", r"(?<kind>card)-\d+\z", r"\Qcard-\E\d+"])
def test_redaction_patterns_in_java_syntax_are_applied_or_refused(pattern, monkeypatch):
    monkeypatch.setattr(credentials, "_site_text_patterns", set())
    parse_security({"spark.redaction.string.regex": pattern})
    assert credentials.mask_known_text("bad card-123") == "bad ***"
    for unsupported in (r"card-\p{Digit}+", "[a-z&&[^b]]"):
        with pytest.raises(ConfigError, match=r"spark\.redaction\.string\.regex"):
            parse_security({"spark.redaction.string.regex": unsupported})
