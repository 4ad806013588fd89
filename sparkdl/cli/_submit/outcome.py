"""Follow spark-submit's log in cluster deploy mode, then print the driver's output and return its exit code."""

from __future__ import annotations

import inspect
import json
import logging
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from sparkdl._base.credentials import redact_text
from sparkdl.cli._submit import read_pod
from sparkdl.cli._submit.driver import OUTCOME, Write, parse_outcome
from sparkdl.cli.spark_install import find_spark_submit

log = logging.getLogger(__name__)

# The outcome is logged at level INFO, which a site's own log4j configuration may hide.
LOG4J = """rootLogger.level = {level}
rootLogger.appenderRef.stderr.ref = console
appender.console.type = Console
appender.console.name = console
appender.console.target = SYSTEM_ERR
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d{{yy/MM/dd HH:mm:ss}} %p %c{{1}}: %m%n%ex
logger.yarn.name = org.apache.spark.deploy.yarn.Client
logger.yarn.level = info
logger.kubernetes.name = org.apache.spark.deploy.k8s.submit
logger.kubernetes.level = info
"""
STACK_TRACE = re.compile(r'Exception in thread "main"|\s+at ')
APPLICATION = re.compile(r"(?:Submitted application|Application report for) (application_\d+_\d+)")
POD = re.compile(r"submission ID ([\w.-]+):([\w.-]+)")
FINAL_STATUSES = "Container final statuses"
ENDED_CONTAINER = re.compile(
    r"container name: (\S+)\n(?:(?!\s*container name).*\n)*?\s*exit code: (-?\d+)\n\s*termination reason: (.*)"
)
DRIVER_CONTAINER = "spark-kubernetes-driver"
READ_POD_TIMEOUT_S = 120


def build_logging_env_vars(staging_dir: Path, *, verbose: bool) -> dict[str, str]:
    """Return the environment variables with which spark-submit logs what `ClusterLog` needs."""
    path = staging_dir / "log4j2.properties"
    path.write_text(LOG4J.format(level="info" if verbose else "warn"))
    options = f"{os.environ.get('SPARK_SUBMIT_OPTS', '')} -Dlog4j2.configurationFile={path.as_uri()}"
    return {"SPARK_SUBMIT_OPTS": options.strip()}


class ClusterLog:
    """What spark-submit's log says about a driver on YARN or Kubernetes.

    Args:
        properties: The Spark properties of the submission, including `spark.master`.
        staging_dir: A folder for temporary files.
        env: The environment variables of spark-submit.
    """

    def __init__(self, properties: Mapping[str, str], staging_dir: Path, env: Mapping[str, str]) -> None:
        self._properties = properties
        self._staging_dir = staging_dir
        self._env = env
        self._application: str | None = None
        self._pod: tuple[str, str] | None = None
        self._final_statuses = ""
        self._outcome: tuple[int, list[Write]] | None = None

    def read(self, line: str) -> None:
        """Take in a line and print it, unless the driver's own output will replace it."""
        if match := APPLICATION.search(line):
            self._application = match[1]
            self._outcome = None  # it belonged to an earlier attempt
        if match := POD.search(line):
            self._pod = (match[1], match[2])
        if self._final_statuses or FINAL_STATUSES in line:
            self._final_statuses += line
        self._outcome = parse_outcome(line) or self._outcome
        if self._outcome is None or not (OUTCOME.search(line) or STACK_TRACE.match(line)):
            print(_redact_line(line), end="", file=sys.stderr, flush=True)

    def conclude(self, code: int, *, stopped: bool) -> int:
        """Print the driver's output or why there is none, and return the exit code.

        Args:
            code: The exit code of spark-submit, which says little about the driver.
            stopped: Whether a signal stopped spark-submit.
        """
        if self._outcome is not None:
            return _replay(*self._outcome)
        if self._pod is not None:
            return self._conclude_from_pod(*self._pod, code, stopped)
        if self._application is None:
            if code == 0 and self._waits_for("spark.kubernetes.submission") and self._is_on_kubernetes():
                return _fail("spark-submit did not log how the driver pod ended. Check its log4j configuration.")
            return code
        logs = f"yarn logs -applicationId {self._application}"
        if stopped:
            _warn_of_running_driver(f"yarn application -kill {self._application}")
        elif code:
            _fail(f"The driver reported no result. YARN's diagnostics are above; for the driver's log, run: {logs}")
        elif self._waits_for("spark.yarn.submit"):
            print(f"For the command's output, run: {logs}", file=sys.stderr)
        return code

    def _is_on_kubernetes(self) -> bool:
        return self._properties["spark.master"].startswith("k8s")

    def _waits_for(self, prefix: str) -> bool:
        return self._properties.get(f"{prefix}.waitAppCompletion", "true").strip().lower() != "false"

    def _conclude_from_pod(self, namespace: str, name: str, code: int, stopped: bool) -> int:
        if stopped:
            _warn_of_running_driver(f"kubectl delete pod -n {namespace} {name}")
        if stopped or not self._waits_for("spark.kubernetes.submission"):
            return code
        status = self._read_pod_status(namespace, name)
        # The log is still there if the pod is not, or if the submitter may not read it.
        matches = ENDED_CONTAINER.findall(self._final_statuses)
        ended = {container: {"exitCode": int(number), "reason": reason} for container, number, reason in matches}
        for container in status.get("containerStatuses") or []:
            if terminated := container.get("state", {}).get("terminated"):
                ended[container["name"]] = terminated
        for terminated in ended.values():
            if outcome := parse_outcome(terminated.get("message", "")):
                return _replay(*outcome)
        # A pod template may rename the driver's container and add others.
        named = ended.get(self._properties.get("spark.kubernetes.driver.podTemplateContainerName", DRIVER_CONTAINER))
        driver = named or max(ended.values(), key=lambda terminated: terminated["exitCode"] != 0, default=None)
        pod = f"The driver pod {name}"
        logs = f"kubectl logs -n {namespace} {name}"
        cause = " ".join(filter(None, (status.get("reason"), status.get("message"))))
        if driver is None and status.get("phase") in ("Pending", "Running"):
            return _fail(f"{pod} has not ended, but spark-submit has stopped watching it. To follow it, run: {logs} -f")
        if driver is None:
            return _fail(f"{pod} ended without an exit code: {cause or 'it was deleted or cannot be read'}.")
        if driver["exitCode"] == 0:
            print(f"For the command's output, run: {logs}", file=sys.stderr)
            return 0
        _fail(
            f"{pod} exited with code {driver['exitCode']} ({cause or driver.get('reason')}). For its log, run: {logs}"
        )
        return int(driver["exitCode"]) % 256 or 1

    def _read_pod_status(self, namespace: str, name: str) -> dict[str, Any]:
        """Return a pod's status, whose termination message Spark does not log. It is empty if it cannot be read."""
        server = self._properties["spark.master"].removeprefix("k8s://")
        url = server if "://" in server else f"https://{server}"
        properties = {key: value for key, value in self._properties.items() if key.startswith("spark.kubernetes.")}
        request = {"server": url, "namespace": namespace, "name": name, "properties": properties}
        script = self._staging_dir / "read_pod.py"
        script.write_text(inspect.getsource(read_pod))
        settings = self._staging_dir / "read_pod.conf"  # in place of the site's, whose files would be downloaded
        settings.touch()
        options = ["--master", "local", "--deploy-mode", "client", "--properties-file", str(settings)]
        command = [str(find_spark_submit()), *options, "--conf", f"spark.pyspark.python={sys.executable}", str(script)]
        env = {**self._env, read_pod.REQUEST_VARIABLE: json.dumps(request)}
        try:
            done = subprocess.run(
                command,
                env=env,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=READ_POD_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return {}
        if match := re.search(f"^{read_pod.STATUS_PREFIX}(.*)", done.stdout, re.MULTILINE):
            return json.loads(match[1]) or {}
        log.info("the driver pod cannot be read:\n%s", redact_text(done.stdout + done.stderr))
        return {}


def _redact_line(line: str) -> str:
    """Mask the credentials in a line of the log, which may quote the driver's percent-encoded arguments."""
    masked = redact_text(line)
    decoded = unquote(masked)
    masked_again = redact_text(decoded)
    return masked if masked_again == decoded else masked_again


def _replay(code: int, writes: list[Write]) -> int:
    for name, text in writes:
        print(text, end="", file=sys.stdout if name == "stdout" else sys.stderr, flush=True)
    return code


def _fail(message: str) -> int:
    print(f"error: {message}", file=sys.stderr)
    return 1


def _warn_of_running_driver(command: str) -> None:
    print(f"stopped: The driver is still running on the cluster. To stop it, run: {command}", file=sys.stderr)
