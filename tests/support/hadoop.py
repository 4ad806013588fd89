"""A real one-node HDFS and YARN cluster with Kerberos. It uses Hadoop's default ports, so it needs its own network."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from xml.sax.saxutils import escape

from tests.support.spark_processes import PLAIN_JVM, environment
from tests.support.standalone import Host, Process

SERVICE = "root/localhost@TEST"
KRB5_CONF = """[libdefaults]
default_realm = TEST
dns_lookup_kdc = false
rdns = false
[realms]
TEST = {{
  kdc = 127.0.0.1
  database_name = {folder}/kdc
  key_stash_file = {folder}/stash
}}
"""
LOG4J = """log4j.rootLogger=INFO,console
log4j.appender.console=org.apache.log4j.ConsoleAppender
log4j.appender.console.target=System.err
log4j.appender.console.layout=org.apache.log4j.TTCCLayout
"""


class HadoopCluster(ExitStack):
    """Runs the KDC and Hadoop's four daemons. Processes on `host` have a ticket; containers have only their tokens."""

    def __init__(self, tools: Path, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._kerberos = tools / "servers/env"
        self._conf = folder / "conf"
        self._java = ["java", "-Xmx512m", *PLAIN_JVM.split(), "--add-opens=java.base/java.lang=ALL-UNNAMED"]
        # Without its native library, Hadoop runs chmod once for each file of an archive.
        self._java += ["-Djdk.lang.Process.launchMechanism=VFORK"]
        self._java += [f"-Dhadoop.log.dir={folder}", "-cp", f"{self._conf}:{tools}/hadoop/lib/*"]
        env = environment(
            PATH=os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
            SPARK_CONF_DIR=str(folder / "spark"),
            HADOOP_CONF_DIR=str(self._conf),
            JAVA_HOME=os.environ.get("JAVA_HOME") or str(Path(shutil.which("java")).resolve().parents[1]),
            JAVA_TOOL_OPTIONS=f"-Djava.security.krb5.conf={folder}/krb5.conf",
            KRB5_CONFIG=f"{folder}/krb5.conf",
            KRB5_KDC_PROFILE=f"{folder}/krb5.conf",
            KRB5CCNAME=f"{folder}/tickets",
        )
        self.host = Host("127.0.0.1", folder, env)

    def start(self) -> None:
        self._start_kerberos()
        self._write_configuration()
        self._resource_manager = self._start_daemon("yarn.server.resourcemanager.ResourceManager")
        self._run(*self._java, "org.apache.hadoop.hdfs.server.namenode.NameNode", "-format")
        self._start_daemon("hdfs.server.namenode.NameNode")
        data_node = self._start_daemon("hdfs.server.datanode.DataNode")
        self._start_daemon("yarn.server.nodemanager.NodeManager").wait_for("Registered with ResourceManager")
        data_node.wait_for("sent block report")

    def start_process(self, *command: object) -> Process:
        """Start a command in the cluster's folder. It ends with the cluster at the latest."""
        process = Process(self.host, command)
        self.callback(process.kill)
        return process

    def run_hdfs(self, *arguments: object) -> str:
        """Run `hdfs dfs` and return its output."""
        return self._run(*self._java, "org.apache.hadoop.fs.FsShell", *arguments)

    def list_drivers(self, application: str) -> list[Path]:
        """Return the log folder of each attempt's first container."""
        return sorted((self._folder / "containers" / application).glob("container_*_000001"))

    def kill_container(self, logs: Path) -> None:
        """Kill all processes of the container that has this log folder."""
        (pid_file,) = self._folder.glob(f"disk*/nmPrivate/{logs.parent.name}/{logs.name}/*.pid")
        os.killpg(int(pid_file.read_text()), signal.SIGKILL)

    def read_final_status(self, application: str) -> str:
        summary = self._resource_manager.wait_for(rf"appId={application},.*finalStatus=\w+,")
        return re.findall(r"finalStatus=(\w+)", summary)[0]

    def _run(self, *command: object) -> str:
        done = subprocess.run(
            list(map(str, command)), env=self.host.env, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def _start_daemon(self, name: str) -> Process:
        return self.start_process(*self._java, f"org.apache.hadoop.{name}")

    def _start_kerberos(self) -> None:
        keytab = self._folder / "keytab"
        (self._folder / "krb5.conf").write_text(KRB5_CONF.format(folder=self._folder) + "[logging]\nkdc = STDERR\n")
        self._run(self._kerberos / "sbin/kdb5_util", "create", "-s", "-P", "made-up")
        for principal in (SERVICE, "HTTP/localhost", "root"):
            self._run(self._kerberos / "sbin/kadmin.local", "addprinc", "-randkey", principal)
            self._run(self._kerberos / "sbin/kadmin.local", "ktadd", "-k", keytab, principal)
        self.start_process(self._kerberos / "sbin/krb5kdc", "-n").wait_for("commencing operation")
        self._run(self._kerberos / "bin/kinit", "-kt", keytab, "root")

    def _write_configuration(self) -> None:
        folder = self._folder
        keytab = folder / "keytab"
        core = {
            "fs.defaultFS": "hdfs://localhost:8020",
            "hadoop.security.authentication": "kerberos",
            "hadoop.tmp.dir": folder / "tmp",
        }
        hdfs = {
            "dfs.block.access.token.enable": "true",
            "dfs.datanode.hostname": "localhost",
            "dfs.replication": 1,
            "dfs.web.authentication.kerberos.keytab": keytab,
            "dfs.web.authentication.kerberos.principal": "HTTP/localhost@TEST",
            "ignore.secure.ports.for.testing": "true",
        }
        for daemon in ("namenode", "datanode"):
            hdfs |= {f"dfs.{daemon}.kerberos.principal": SERVICE, f"dfs.{daemon}.keytab.file": keytab}
        yarn = {
            "nodemanager.disk-health-checker.enable": "false",
            "nodemanager.disk-health-checker.max-disk-utilization-per-disk-percentage": "100",  # checked at startup
            "nodemanager.env-whitelist": "JAVA_HOME,JAVA_TOOL_OPTIONS,KRB5_CONFIG,LANG,PATH,SPARK_LOCAL_IP",
            "nodemanager.local-dirs": f"{folder}/disk1,{folder}/disk2",
            "nodemanager.log-dirs": folder / "containers",
            "nodemanager.container-monitor.enabled": "false",
            "nodemanager.resource.cpu-vcores": 32,
            "nodemanager.resource.memory-mb": 65536,
            "resourcemanager.nodemanagers.heartbeat-interval-ms": 500,
            "scheduler.capacity.maximum-am-resource-percent": 0.5,
            "scheduler.capacity.root.default.capacity": 100,
            "scheduler.capacity.root.queues": "default",
        }
        for daemon in ("resourcemanager", "nodemanager"):
            yarn |= {f"{daemon}.hostname": "localhost", f"{daemon}.principal": SERVICE, f"{daemon}.keytab": keytab}
        self._conf.mkdir()
        (self._conf / "log4j.properties").write_text(LOG4J)
        for name, settings in {"core": core, "hdfs": hdfs, "yarn": {f"yarn.{k}": v for k, v in yarn.items()}}.items():
            rows = (
                f"<property><name>{k}</name><value>{escape(str(v))}</value></property>" for k, v in settings.items()
            )
            (self._conf / f"{name}-site.xml").write_text(f"<configuration>{''.join(rows)}</configuration>")
