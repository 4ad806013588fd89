"""An S3 server on the loopback interface that records requests and can inject failures."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

SECRET = "made-up-secret-7f3a9c"


class S3Server:
    """WSGI wrapper around moto, with one bucket at `url`.

    `intercept` is called with each request's WSGI environment. It may modify it, or return a status line to reply with.
    """

    def __init__(self) -> None:
        from moto.moto_server.werkzeug_app import create_backend_app
        from moto.s3.models import s3_backends

        self.bucket = f"bucket-{os.urandom(4).hex()}"
        self.url, self.endpoint = f"s3://{self.bucket}", ""
        self.requests: list[str] = []
        self.intercept: Callable[[dict[str, Any]], str | None] = lambda request: None
        self._app, self._backend = create_backend_app("s3"), s3_backends["123456789012"]["aws"]
        self._lock = threading.Lock()  # S3 evaluates a condition and writes atomically; moto does not
        self._backend.create_bucket(self.bucket, "us-east-1")

    @property
    def options(self) -> dict[str, str]:
        """Storage options for deltalake. In upper case, they are also the environment variables."""
        return {
            "aws_endpoint_url": self.endpoint,
            "aws_access_key_id": "made-up-key-id",
            "aws_secret_access_key": SECRET,
            "aws_region": "us-east-1",
            "aws_allow_http": "true",
        }

    def put(self, key: str, data: bytes) -> None:
        self._backend.put_object(self.bucket, key, data)

    def read_all(self) -> dict[str, bytes]:
        keys = self._backend.get_bucket(self.bucket).keys
        return {name: keys[name].value for name in list(keys)}

    def list_kms_keys(self) -> set[str | None]:
        """Return the KMS keys of the stored objects, with None for an object that has none."""
        keys = self._backend.get_bucket(self.bucket).keys
        return {keys[name].kms_key_id for name in list(keys)}

    def close(self) -> None:
        self._backend.reset()

    def __call__(self, request: dict[str, Any], respond: Any) -> Any:
        with self._lock:
            self.requests.append(f"{request['REQUEST_METHOD']} {request['RAW_URI']}")
            if status := self.intercept(request):
                respond(status, [("Content-Length", "0")])
                return []
            return list(self._app(request, respond))


@contextmanager
def run_s3_server() -> Iterator[S3Server]:
    """Start a server and point the AWS environment variables of this process at it."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        pytest.importorskip("obstore")
        pytest.importorskip("moto")
        serving = pytest.importorskip("werkzeug.serving")
        patch.setattr(serving.WSGIRequestHandler, "log", lambda *_: None)
        # Werkzeug sends "100 Continue" itself, and Java's client fails on a second one.
        patch.setattr(serving.WSGIRequestHandler, "handle_expect_100", lambda _: True)
        s3 = S3Server()
        server = serving.make_server("127.0.0.1", 0, s3, threaded=True)
        s3.endpoint = f"http://127.0.0.1:{server.port}"
        for name, value in s3.options.items():
            patch.setenv(name.upper(), value)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
        thread.start()
        try:
            yield s3
        finally:
            server.shutdown()
            thread.join(60)
            s3.close()
