"""`sparkdl submit` and the documented manifests, on a real Kubernetes API server.

There is no node. The tests play the kubelet: they run a driver pod's command as a plain process and set its status.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from sparkdl.cli.spark_install import find_spark_submit
from tests.support.schedules import FIRST_NIGHT, build_environment, prepare_flights
from tests.support.spark_processes import ROOT, environment
from tests.support.standalone import Host, Process
from tests.support.waits import wait_until

PAGE = (ROOT / "docs/clusters.md").read_text().replace("\\\n", "").partition("\n## Kubernetes\n")[2]
SERVER = "https://127.0.0.1:6443"
ACCOUNT = "system:serviceaccount:default:spark"
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "users": [ACCOUNT]}],
}
CONFIG = '[data]\nfeatures = ["age", "education"]\nlabel = "income"\n[training]\nepochs = 1\n'


class Kubernetes(ExitStack):
    """An API server. Submitters and drivers have only the documented role."""

    def __init__(self, tools: Path, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self._programs = tools / "servers/env/bin"
        env = environment(KUBECONFIG=str(folder / "kubeconfig"), KUBERNETES_AUTH_TRYSERVICEACCOUNT="false")
        env = {name: value for name, value in env.items() if not name.lower().endswith("_proxy")}
        self._host = Host("127.0.0.1", folder, env | {"SPARK_CONF_DIR": str(folder / "conf")})
        self._certificate = folder / "certs/apiserver.crt"

    def start(self) -> None:
        folder = self.folder
        subprocess.run(["openssl", "genrsa", "-out", folder / "accounts.key"], check=True, capture_output=True)
        (folder / "users.csv").write_text("made-up,admin,1,system:masters\n")
        (folder / "audit.json").write_text(json.dumps(AUDIT_POLICY))
        self._start(self._programs / "etcd").wait_for("ready to serve client requests")
        # This etcd is too old for the WatchList feature.
        options = """--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --endpoint-reconciler-type=none --feature-gates=WatchList=false --cert-dir=certs --token-auth-file=users.csv
            --authorization-mode=RBAC --service-account-key-file=accounts.key --service-account-issuer=https://localhost
            --service-account-signing-key-file=accounts.key --audit-policy-file=audit.json --audit-log-path=audit.log"""
        self._start(self._programs / "kube-apiserver", *options.split()).wait_for("Serving securely")
        wait_until(lambda: self.kubectl("create", "serviceaccount", "spark", check=False))
        self.kubectl("create", "-f", "-", stdin=re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1])
        self.kubectl("create", "rolebinding", "spark", "--role=spark", "--serviceaccount=default:spark")
        (folder / "token").write_text(self.kubectl("create", "token", "spark").strip())
        (folder / "config.toml").write_text(CONFIG)
        (folder / "conf").mkdir()
        (folder / "conf/log4j2.properties").write_text("rootLogger.level = off\n")
        (folder / "conf/spark-defaults.conf").write_text(
            f"spark.kubernetes.authenticate.submission.oauthTokenFile {folder}/token\n"
            f"spark.kubernetes.authenticate.submission.caCertFile {self._certificate}\n"
        )

    def kubectl(self, *arguments: object, stdin: str = "", check: bool = True) -> str:
        """Run kubectl as the administrator. A warning of the server, as for an unknown field, is an error."""
        access = [f"--server={SERVER}", "--token=made-up", f"--certificate-authority={self._certificate}"]
        command = [self._programs / "kubectl", *access, f"--cache-dir={self.folder}/cache", "--warnings-as-errors"]
        done = subprocess.run(
            [*command, *arguments], input=stdin, env=self._host.env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout

    def submit(self, pod: str, data: Path, *arguments: str) -> Process:
        """Start the documented command, with this server and with local paths, and wait until it watches its pod."""
        command = re.search(r"^sparkdl (submit .*)", PAGE, re.MULTILINE)[1]
        command = command.replace("https://api.example.com:6443", SERVER)
        command = command.replace("s3a://bucket/income/train.csv", str(data)).replace(
            "s3a://bucket", f"{self.folder}/{pod}"
        )
        assert f"--master k8s://{SERVER} " in command
        name, *words = shlex.split(command)
        options = ["--conf", f"spark.kubernetes.driver.pod.name={pod}"]
        process = self._start(sys.executable, "-m", "sparkdl", name, *options, *words, *arguments)
        process.wait_for("Waiting for application")
        return process

    def run_driver(self, name: str) -> None:
        """Do what the kubelet and the entry point of Spark's image do with a driver pod."""
        spec = json.loads(self.kubectl("get", "pod", name, "-o", "json"))["spec"]
        (settings,) = {volume["configMap"]["name"] for volume in spec["volumes"] if "configMap" in volume}
        folder = self.folder / f"{name}-container"
        folder.mkdir()
        for file, text in json.loads(self.kubectl("get", "configmap", settings, "-o", "json"))["data"].items():
            (folder / file).write_text(text)
        message = folder / "termination-log"
        message.touch()
        in_place_of_pod = {
            "driver.host": "127.0.0.1",
            "kubernetes.authenticate.driver.mounted.caCertFile": self._certificate,
            "kubernetes.authenticate.driver.mounted.oauthTokenFile": self.folder / "token",
            "kubernetes.driver.master": SERVER,
            "scheduler.maxRegisteredResourcesWaitingTime": "3s",
            "ui.enabled": "false",
        }
        options = [f"--conf=spark.{key}={value}" for key, value in in_place_of_pod.items()]
        role, *arguments = (word.replace("/opt/spark/conf", str(folder)) for word in spec["containers"][0]["args"])
        assert role == "driver"
        variables = {"SPARK_DRIVER_BIND_ADDRESS": "127.0.0.1", "SPARKDL_TERMINATION_LOG": str(message)}
        host = Host("127.0.0.1", folder, self._host.env | variables)
        driver = Process(host, [find_spark_submit(), "--deploy-mode", "client", *options, *arguments])
        self.callback(driver.kill)
        code = driver.popen.wait(500)
        assert 0 < message.stat().st_size <= 4096, driver.log.read_text()
        self.end_pod(name, code, "Error" if code else "Completed", message.read_text())

    def end_pod(self, name: str, code: int, reason: str, message: str = "") -> None:
        state = {"terminated": {"exitCode": code, "reason": reason, "message": message}}
        container = {"name": "spark-kubernetes-driver", "state": state, "image": "sparkdl", "imageID": ""}
        status = {"phase": "Failed" if code else "Succeeded", "containerStatuses": [container]}
        self.kubectl("patch", "pod", name, "--subresource=status", "-p", json.dumps({"status": status}))

    def list_requests(self) -> list[tuple[str, str, int]]:
        """Return the verb, the URI or object name, and the HTTP status of each request of the service account."""
        events = map(json.loads, (self.folder / "audit.log").read_text().splitlines())
        return [
            (
                event["verb"],
                event.get("objectRef", {}).get("name", event["requestURI"]),
                event["responseStatus"]["code"],
            )
            for event in events
        ]

    def _start(self, *command: object) -> Process:
        process = Process(self._host, command)
        self.callback(process.kill)
        return process


@pytest.fixture(scope="module")
def cluster(tools: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with Kubernetes(tools, tmp_path_factory.mktemp("kubernetes")) as kubernetes:
        kubernetes.start()
        yield kubernetes


def test_failed_command_has_its_own_exit_code_and_the_documented_role_suffices(cluster: Kubernetes) -> None:
    submission = cluster.submit("failing", cluster.folder / "missing.csv")
    cluster.run_driver("failing")
    assert re.search(r"^error: .*missing\.csv", submission.finish(code=3), re.MULTILINE)
    requests = cluster.list_requests()
    assert any(verb == "create" and "-exec-" in name and status == 201 for verb, name, status in requests), requests
    assert [request for request in requests if request[2] in (400, 401, 403, 422)] == []


def test_result_of_a_successful_command_is_printed(cluster: Kubernetes) -> None:
    submission = cluster.submit("succeeding", ROOT / "data/income/train.csv", "--set", "training.backend=threads")
    cluster.run_driver("succeeding")
    model = cluster.folder / "succeeding/models/income"
    assert re.search(f"^model: +{model}", submission.finish(), re.MULTILINE)
    assert (model / "weights.safetensors").exists()


def test_killed_and_deleted_drivers_are_failures(cluster: Kubernetes) -> None:
    submission = cluster.submit("killed", ROOT / "data/income/train.csv")
    cluster.end_pod("killed", 137, "OOMKilled")
    assert "error: The driver pod killed exited with code 137 (OOMKilled)" in submission.finish(code=137)

    submission = cluster.submit("deleted", ROOT / "data/income/train.csv")
    cluster.kubectl("delete", "pod", "deleted")
    assert "error: The driver pod deleted ended without an exit code" in submission.finish(code=1)


def test_example_cron_job_is_valid_and_its_command_runs(cluster: Kubernetes, tmp_path: Path) -> None:
    cluster.kubectl("create", "--validate=strict", "-f", ROOT / "docs/schedule/cronjob.yaml")
    job = json.loads(cluster.kubectl("create", "job", "tonight", "--from=cronjob/retrain-flights", "-o", "json"))
    (rule,) = job["spec"]["podFailurePolicy"]["rules"]
    only_if_killed = {"containerName": "nightly", "operator": "NotIn", "values": [137, 143]}
    assert (rule["action"], rule["onExitCodes"]) == ("FailJob", only_if_killed)
    cluster.kubectl("create", "serviceaccount", "default")
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "tonight"}, "spec": job["spec"]["template"]["spec"]}
    assert cluster.kubectl("create", "-f", "-", stdin=json.dumps(pod)) == "pod/tonight created\n"

    (container,) = pod["spec"]["containers"]
    script = container["args"][0].replace("s3a://models", str(tmp_path)).replace("yesterday", FIRST_NIGHT)
    command = [*container["command"], f"{script} {prepare_flights(tmp_path)}"]
    done = subprocess.run(command, cwd=ROOT, env=build_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / f"registry/delays/nights/{FIRST_NIGHT}-1.json").exists()
