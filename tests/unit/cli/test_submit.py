"""The spark-submit command line that `sparkdl submit` builds. No test here contacts a cluster."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl._base import credentials
from sparkdl.cli._packing.requirements import choose_spark_version
from sparkdl.cli._submit.driver import decode_argument
from sparkdl.cli.commands import submit
from sparkdl.cli.commands.submit import build_command, parse_args
from sparkdl.cli.spark_install import check_spark_submit, read_spark_defaults
from sparkdl.errors import ConfigError
from tests.support.spark_processes import ROOT, environment

YARN = "--master yarn --deploy-mode cluster"


@pytest.fixture(autouse=True)
def _project_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    shutil.copy(ROOT / "conf/wine.toml", "config.toml")
    Path("env.tar.gz").touch()
    Path("staging").mkdir()


def build(arguments: str) -> list[str]:
    return build_command(parse_args(shlex.split(arguments)), Path("staging").absolute())


def value_of(command: list[str], flag: str) -> str:
    return command[command.index(flag) + 1]


@pytest.mark.usefixtures("_small_package")
def test_options_pass_through_and_shipped_files_extend_the_defaults() -> None:
    Path("spark-defaults.conf").write_text(
        "# site\nspark.master yarn\nspark.submit.pyFiles = hdfs\\:///a.zip,\\\n b.py\n"
    )
    command = build("--name train --supervise --queue=ml -c spark.x=a=b --environment env.tar.gz train config.toml")
    assert command[-7:-3] == ["--name", "train", "--supervise", "--queue=ml"]
    assert command[-2:] == ["train", "config.toml"]
    assert value_of(command, "--py-files") == f"hdfs:///a.zip,b.py,{Path.cwd().as_uri()}/staging/sparkdl.zip"
    assert value_of(command, "--archives").endswith("/env.tar.gz#environment")
    assert {
        "spark.x=a=b",
        "spark.pyspark.python=./environment/bin/python",
        f"spark.pyspark.driver.python={sys.executable}",
    } <= {*command}


@pytest.fixture
def _small_package(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ship an empty package, which takes no time to compress."""
    Path("package").mkdir()
    monkeypatch.setattr(sparkdl, "__file__", str(Path("package/__init__.py").absolute()))


@pytest.mark.usefixtures("_small_package")
@pytest.mark.parametrize("source", ["", "--properties-file site.conf", "--extra-properties-file site.conf"])
def test_lists_that_yarn_adds_to_the_flags_are_not_repeated_in_them(source: str) -> None:
    lists = {
        "yarn.dist.files": "/a.xml",
        "files": "/b.xml",
        "yarn.dist.archives": "/c.zip",
        "yarn.dist.pyFiles": "/d.py",
    }
    text = "".join(f"spark.{key} {value}\n" for key, value in lists.items())
    Path("site.conf" if source else "spark-defaults.conf").write_text(text)
    command = build(f"{YARN} {source} --environment env.tar.gz doctor")
    assert re.findall(r"/[a-d]\.\w+", " ".join(command)) == ["/b.xml"]
    assert source in " ".join(command)


@pytest.mark.usefixtures("_small_package")
def test_own_files_replace_those_of_the_site_with_the_same_name() -> None:
    Path("spark-defaults.conf").write_text(
        "spark.submit.pyFiles /old/sparkdl.zip,/a.py\nspark.yarn.dist.pyFiles hdfs:///sparkdl.zip\n"
        "spark.archives /old.zip#environment\nspark.yarn.dist.archives /old.tgz#environment, hdfs:///env.tar.gz#site\n"
    )
    command = build(f"{YARN} --environment env.tar.gz doctor")
    staging = Path("staging").absolute()
    assert value_of(command, "--py-files") == f"/a.py,{staging.as_uri()}/sparkdl.zip"
    assert value_of(command, "--archives") == f"{staging.as_uri()}/sparkdl-env.tar.gz#environment"
    assert (staging / "sparkdl-env.tar.gz").samefile("env.tar.gz")
    assert {"spark.yarn.dist.pyFiles=", "spark.yarn.dist.archives=hdfs:///env.tar.gz#site"} <= {*command}
    with pytest.raises(ConfigError, match="different file names"):
        build(f"{YARN} --environment hdfs:///mine/env.tar.gz doctor")


def test_deploy_mode_may_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DEPLOY_MODE", "cluster")
    with pytest.raises(ConfigError, match="Relative paths"):
        build("--master yarn --no-package train config.toml")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (f"{YARN} train config.toml", "data.train = '../data/wine/train.parquet'"),
        ("--conf spark.submit.deployMode=cluster train --data /t.csv --label y --output m", "got output.model = 'm'."),
        (f"{YARN} predict hdfs:///m /new.csv scored", "got out = 'scored'."),
        (f"{YARN} train config.toml --set training.epoch=1", "training.epochs"),
        (f"{YARN} --environment missing.tar.gz doctor", "missing.tar.gz is not a file"),
        ("--master spark://127.0.0.1:1 --deploy-mode cluster doctor", "--deploy-mode client"),
        ("--environment env.tar.gz doctor", "--environment requires a cluster"),
    ],
)
def test_invalid_job_is_rejected_before_submission(
    arguments: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["submit", "--dry-run", "--no-package", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
    assert not list(Path().glob("sparkdl-submit-*"))


def test_cluster_mode_arguments_hold_nothing_that_yarn_or_kubernetes_rewrites() -> None:
    arguments = ["predict", "/m", "/a b/\u00e9\udcff%41", "/out", "--option", "x={{A}}<CPS>$(B)$$`c`\\'\"\n"]
    sent = build(f"{YARN} --no-package {shlex.join(arguments)}")[-len(arguments) :]
    assert re.fullmatch(r"[-\w/=%]+", "".join(sent), re.ASCII)
    assert list(map(decode_argument, sent)) == arguments
    assert build(f"--no-package {shlex.join(arguments)}")[-len(arguments) :] == arguments


def test_every_command_that_takes_a_master_can_be_submitted() -> None:
    commands = Path(submit.__file__).parent.glob("*.py")
    assert {path.stem for path in commands if "add_master_option(" in path.read_text()} <= set(submit.SPARK_COMMANDS)


def test_dry_run_masks_credentials_in_encoded_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    option = 'data.options={password="made up$1"}'
    train = ["train", "--data", "/a.csv", "--label", "y", "--output", "/m", "--set", option]
    assert main(["submit", "--dry-run", "--no-package", *YARN.split(), *train]) == 0
    assert re.search(r"password=(%22)?\*\*\*(%22)?%7D'?$", capsys.readouterr().out)


def test_log_masks_credentials_in_encoded_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """spark-submit lists the driver's arguments if it is verbose, and so do some errors of YARN and Kubernetes."""
    Path("bin").mkdir()
    Path("bin/spark-submit").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    Path("bin/spark-submit").chmod(0o755)
    monkeypatch.setenv("SPARK_HOME", str(tmp_path))
    predict = ["predict", "/a b", "https://host/a.csv?sig=hidden%2B1", "/out", "--option", "password=hidden$2"]
    assert main(["submit", "--no-package", *YARN.split(), *predict]) == 0
    assert "/a%20b\nhttps://host/a.csv?sig=***\n/out\n--option\npassword=***\n" in capsys.readouterr().err


def test_remains_of_an_uninstalled_pyspark_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("pyspark").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [str(tmp_path)])
        patch.delitem(sys.modules, "pyspark", raising=False)
        patch.delenv("SPARK_HOME", raising=False)
        patch.setenv("PATH", str(tmp_path))
        with pytest.raises(ConfigError, match="Set SPARK_HOME"):
            check_spark_submit()


@pytest.mark.parametrize(
    ("wrapper", "master"),
    [
        ('# it\'s not /old/bin/spark-submit\nexec ROOT/spark/bin/spark-submit "$@"', "yarn"),
        ('export SPARK_HOME="${SPARK_HOME:-ROOT/spark}"; exec "$SPARK_HOME"/bin/spark-submit "$@"', "yarn"),
        ('exec ROOT/next/spark-submit "$@"', "yarn"),
        ('SPARK_CONF_DIR=ROOT/etc \\\n  exec ROOT/spark/bin/spark-submit "$@"', "k8s"),
        ('exec "$(locate-spark)/bin/spark-submit" "$@"', None),
        ('SPARK_CONF_DIR=$(locate-conf) exec ROOT/spark/bin/spark-submit "$@"', None),
        ('if [ "$V" = 2 ]; then H=/two; else H=ROOT/spark; fi; exec $H/bin/spark-submit "$@"', None),
    ],
    ids=["literal", "variable", "chain", "own-conf", "computed", "computed-conf", "branches"],
)
def test_site_defaults_are_found_behind_a_wrapper_or_a_warning_says_so(
    wrapper: str, master: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    contents = {
        "bin/spark-submit": wrapper,
        "next/spark-submit": 'exec ROOT/spark/bin/spark-submit "$@"',
        "spark/bin/spark-submit": "",
        "spark/jars/spark-core_2.13-4.0.1.jar": "",
        "spark/conf/spark-defaults.conf": "spark.master yarn",
        "etc/spark-defaults.conf": "spark.master k8s",
    }
    for name, text in contents.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(f"#!/bin/sh\n{text}\n".replace("ROOT", str(tmp_path)))
        Path(name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    for name in ("SPARK_HOME", "SPARK_CONF_DIR"):
        monkeypatch.delenv(name, raising=False)
    assert main(["submit", "--dry-run", "--no-package", "doctor"]) == 0
    assert build("--no-package doctor")[0] == str(tmp_path / "bin/spark-submit")
    assert read_spark_defaults().get("spark.master") == master
    assert ("Set SPARK_HOME" in caplog.text) == (master is None)
    assert master is None or choose_spark_version(None) == "4.0.1"


def test_dry_run_masks_credentials(capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        main(["submit", "--dry-run", "--no-package", "--conf", "spark.hadoop.fs.s3a.secret.key=made-up-1", "doctor"])
        == 0
    )
    output = capsys.readouterr().out
    assert "secret.key=" in output
    assert "made-up-1" not in output


def test_dry_run_applies_the_redaction_patterns_of_the_site(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_known_secrets", "_site_option_patterns", "_site_text_patterns"):
        monkeypatch.setattr(credentials, name, set())
    Path("spark-defaults.conf").write_text("spark.redaction.regex tenant\nspark.redaction.string.regex card-[0-9]+\n")
    options = ["--conf", "spark.tenant=first, second", "--name", "card-12", "--queue", "ml"]
    assert main(["submit", "--dry-run", "--no-package", *options, "doctor"]) == 0
    words = shlex.split(capsys.readouterr().out)
    assert "spark.tenant=***" in words
    assert [value_of(words, flag) for flag in ("--name", "--queue")] == ["***", "ml"]


@pytest.mark.usefixtures("_small_package")
def test_documented_cluster_recipes_build() -> None:
    text = (ROOT / "docs/clusters.md").read_text().replace("\\\n", "")
    Path("config.toml").write_text(re.findall(r"```toml\n(.*?)```", text, re.DOTALL)[0])
    recipes = re.findall(r"^sparkdl submit (.*--deploy-mode cluster.*)", text, re.MULTILINE)
    assert [value_of(build(recipe), "--master")[:4] for recipe in recipes] == ["yarn", "k8s:"]


@pytest.mark.long
def test_cluster_mode_driver_needs_only_the_shipped_files(tmp_path: Path) -> None:
    """Copies the files into an empty working directory, as YARN and Kubernetes do, and runs the driver there."""
    keys = [f"data.{split}={ROOT}/data/wine/{split}.parquet" for split in ("train", "test")]
    keys += [f"output.model={tmp_path}/{{{{model}}}}", "training.backend=threads", "training.epochs=1"]
    command = build(f"{YARN} train config.toml " + shlex.join(f"--set={key}" for key in keys))
    launcher, *arguments = command[command.index("train") - 1 :]
    Path("container").mkdir()
    for uri in (launcher, value_of(command, "--files"), value_of(command, "--py-files")):
        shutil.move(unquote(urlsplit(uri).path), "container")
    Path("config.toml").unlink()
    env = environment(PYTHONPATH="sparkdl.zip")
    subprocess.run([sys.executable, Path(launcher).name, *arguments], cwd="container", env=env, check=True, timeout=500)
    assert len(sparkdl.load(str(tmp_path / "{{model}}")).classes) == 3
    assert (tmp_path / "{{model}}/report.html").exists()
