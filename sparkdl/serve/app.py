"""The routes of the server, with its authentication and limits."""

from __future__ import annotations

import asyncio
import hmac
import logging
import time
from concurrent.futures import Executor
from dataclasses import dataclass
from http import HTTPStatus

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from sparkdl.credentials import redact_text
from sparkdl.errors import ConfigError, DataError
from sparkdl.serve.metrics import ServerMetrics
from sparkdl.serve.models import ModelFollower
from sparkdl.serve.protocol import CSV, JSON, encode_reply, parse_query
from sparkdl.serve.request_log import RequestLog

log = logging.getLogger(__name__)

VERSION_HEADER = "X-Model-Version"
BODY_TIMEOUT_S = 30.0  # so that a stalled client gives up its place in the queue
MAX_MESSAGE_LENGTH = 2000  # a message may quote the request


@dataclass(frozen=True)
class Limits:
    """The largest request body, and the most requests that may wait or be scored at once."""

    request_bytes: int
    queue_length: int


class _Refusal(Exception):
    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


class ScoringApp:
    """The handlers of the routes. `executor` scores the requests, so that the event loop keeps answering probes."""

    def __init__(
        self,
        models: ModelFollower,
        executor: Executor,
        limits: Limits,
        token: str | None,
        request_log: RequestLog | None,
    ) -> None:
        self._request_log = request_log
        self._models = models
        self._executor = executor
        self._limits = limits
        self._token = token
        self._pending = 0
        self._metrics = ServerMetrics()

    def build(self) -> Starlette:
        """Build the ASGI application."""
        probes = [Route(path, self._ping) for path in ("/ping", "/health")]
        routes = [Route("/invocations", self._invoke, methods=["POST"]), Route("/metrics", self._report), *probes]
        return Starlette(routes=routes)

    async def _ping(self, request: Request) -> Response:
        return Response("\n", media_type=JSON, headers={VERSION_HEADER: self._models.current.version})

    async def _report(self, request: Request) -> Response:
        try:
            self._authenticate(request)
        except _Refusal as e:
            return self._build_error(e.status, str(e))
        metrics = self._metrics
        metrics.pending.set(self._pending)
        metrics.failures.set(self._models.failures)
        metrics.unlogged.set(0 if self._request_log is None else self._request_log.dropped)
        metrics.model.info({"version": self._models.current.version})
        return Response(generate_latest(metrics.registry), media_type=CONTENT_TYPE_LATEST)

    async def _invoke(self, request: Request) -> Response:
        started = time.perf_counter()
        try:
            self._authenticate(request)
            response = await self._queue(request)
        except _Refusal as e:
            response = self._build_error(e.status, str(e))
        except (DataError, ConfigError) as e:
            response = self._build_error(HTTPStatus.BAD_REQUEST, redact_text(str(e)))
        except Exception:
            log.exception("a request failed")
            response = self._build_error(HTTPStatus.INTERNAL_SERVER_ERROR, "Scoring failed. See the server's log.")
        self._metrics.requests.labels(str(response.status_code)).inc()
        self._metrics.seconds.observe(time.perf_counter() - started)
        return response

    def _authenticate(self, request: Request) -> None:
        if self._token is None:
            return
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not hmac.compare_digest(given.encode("latin-1"), self._token.encode()):
            raise _Refusal(
                HTTPStatus.UNAUTHORIZED, "Send the server's token in the header Authorization: Bearer TOKEN."
            )

    async def _queue(self, request: Request) -> Response:
        media_type = _parse_media_type(request.headers.get("content-type", ""))
        if self._pending >= self._limits.queue_length:
            raise _Refusal(HTTPStatus.SERVICE_UNAVAILABLE, f"{self._pending} requests are waiting. Retry later.")
        self._pending += 1
        try:
            body = await asyncio.wait_for(self._read_body(request), BODY_TIMEOUT_S)
            return await asyncio.get_running_loop().run_in_executor(self._executor, self._score, body, media_type)
        except (asyncio.TimeoutError, ClientDisconnect):
            raise _Refusal(HTTPStatus.REQUEST_TIMEOUT, "The request body did not arrive. Send it again.") from None
        finally:
            self._pending -= 1

    async def _read_body(self, request: Request) -> bytes:
        limit = self._limits.request_bytes
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > limit:
                message = f"A request may have at most {limit:,} bytes. Send fewer rows at once."
                raise _Refusal(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)
        return bytes(body)

    def _score(self, body: bytes, media_type: str) -> Response:
        model = self._models.current  # a promotion must not change the version within a request
        query = parse_query(body, media_type, model.columns)
        if self._request_log is None or not query.rows:
            predictions = model.predict(query)
        else:
            predictions, outputs = model.predict_for_log(query)
            self._request_log.add(model, query.rows, outputs, len(body) + getattr(outputs, "nbytes", 0))
        reply = encode_reply(predictions, model.version)
        self._models.remember(query)
        self._metrics.rows.inc(len(query.rows))
        return Response(reply, media_type=JSON, headers={VERSION_HEADER: model.version})

    def _build_error(self, status: HTTPStatus, message: str) -> Response:
        headers = {VERSION_HEADER: self._models.current.version}
        if status == HTTPStatus.UNAUTHORIZED:
            headers["WWW-Authenticate"] = "Bearer"
        if status == HTTPStatus.SERVICE_UNAVAILABLE:
            headers["Retry-After"] = "1"
        message = message[:MAX_MESSAGE_LENGTH].encode(errors="replace").decode()  # JSON allows lone surrogates
        return JSONResponse({"error_code": status.name, "message": message}, status, headers)


def _parse_media_type(content_type: str) -> str:
    media_type, *options = (part.strip().replace('"', "") for part in content_type.lower().split(";"))
    if media_type not in (JSON, CSV) or any(o.startswith("charset=") and o != "charset=utf-8" for o in options):
        message = f"Content-Type must be {JSON} or {CSV}, in UTF-8; got {content_type!r}."
        raise _Refusal(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, message)
    return media_type
