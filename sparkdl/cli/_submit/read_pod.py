"""A script for a local spark-submit that prints the status of a pod as JSON.

It uses Spark's Kubernetes client, so it authenticates exactly as the submission did. The request is in an environment
variable, because its Spark properties may hold a token.
"""

from __future__ import annotations

import json
import os
from typing import Any

REQUEST_VARIABLE = "SPARKDL_POD_REQUEST"
STATUS_PREFIX = "pod status: "


def _read_status(server: str, namespace: str, name: str, properties: dict[str, str]) -> Any:
    from pyspark import SparkContext

    SparkContext._ensure_initialized()
    jvm: Any = SparkContext._jvm
    conf = jvm.org.apache.spark.SparkConf(False)
    for key, value in properties.items():
        conf.set(key, value)
    package = jvm.org.apache.spark.deploy.k8s
    factory = getattr(getattr(package, "SparkKubernetesClientFactory$"), "MODULE$")
    kind = getattr(getattr(package, "SparkKubernetesClientFactory$ClientType$"), "MODULE$").Submission()
    prefix = "spark.kubernetes.authenticate.submission"
    option = jvm.scala.Option
    client = factory.createKubernetesClient(server, option.apply(namespace), prefix, kind, conf, option.empty())
    try:
        return json.loads(client.raw(f"/api/v1/namespaces/{namespace}/pods/{name}") or "{}").get("status")
    finally:
        client.close()


if __name__ == "__main__":
    print(STATUS_PREFIX + json.dumps(_read_status(**json.loads(os.environ[REQUEST_VARIABLE]))))
