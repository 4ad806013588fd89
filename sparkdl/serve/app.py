"""The routes of the server, with its authentication and limits."""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import time
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus

from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from sparkdl import __version__
from sparkdl._base.credentials import redact_text
from sparkdl.errors import ConfigError, DataError
from sparkdl.serve.board import Board
from sparkdl.serve.follower import ModelFollower
from sparkdl.serve.metrics import ServerMetrics, describe_health
from sparkdl.serve.protocol import CSV, JSON, encode_reply, parse_query
from sparkdl.serve.request_log import RequestLog

log = logging.getLogger(__name__)

VERSION_HEADER = "X-Model-Version"
MAX_MESSAGE_LENGTH = 2000  # a message may quote the request


@dataclass(frozen=True)
class Limits:
    """The largest request body, the most requests that may wait or be scored at once, and a client's time to stall."""

    request_bytes: int
    queue_length: int
    timeout_s: float


class _Refusal(Exception):
    def __init__(self, status: HTTPStatus, message: str, *, closes: bool = False) -> None:
        super().__init__(message)
        self.closes = closes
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
        board: Board,
    ) -> None:
        self._board = board
        self._request_log = request_log
        self._models = models
        self._executor = executor
        self._limits = limits
        self._token = token
        self._has_lost_gpu = False
        self._metrics = ServerMetrics(board)

    def build(self) -> Starlette:
        """Build the ASGI application."""
        pages = {"/ping": self._ping, "/health": self._health, "/version": self._version, "/metrics": self._report}
        routes = [Route(path, handler) for path, handler in pages.items()]
        return Starlette(routes=[Route("/invocations", self._invoke, methods=["POST"]), *routes])

    async def _ping(self, request: Request) -> Response:
        return self._answer_probe("\n")

    async def _health(self, request: Request) -> Response:
        health = describe_health(self._board, with_message=self._is_authenticated(request))
        return self._answer_probe(json.dumps(health))

    def _answer_probe(self, body: str) -> Response:
        state = self._models.state
        status = HTTPStatus.SERVICE_UNAVAILABLE if state.is_withdrawn or self._has_lost_gpu else HTTPStatus.OK
        return Response(body, status, {VERSION_HEADER: state.version}, JSON)

    async def _version(self, request: Request) -> Response:
        return Response(__version__, media_type=JSON)  # unquoted, like MLflow's

    async def _report(self, request: Request) -> Response:
        try:
            self._authenticate(request)
        except _Refusal as e:
            return self._build_error(e.status, str(e))
        return Response(self._metrics.encode(), media_type=CONTENT_TYPE_LATEST)

    async def _invoke(self, request: Request) -> Response:
        started = time.perf_counter()
        try:
            self._authenticate(request)
            response = await self._queue(request)
        except _Refusal as e:
            response = self._build_error(e.status, str(e))
            if e.closes:
                response.headers["Connection"] = "close"
        except (DataError, ConfigError) as e:
            response = self._build_error(HTTPStatus.BAD_REQUEST, redact_text(str(e)))
        except Exception as e:
            log.exception("a request failed")
            self._has_lost_gpu |= "CUDA error" in str(e)  # only a new process can use it again
            response = self._build_error(HTTPStatus.INTERNAL_SERVER_ERROR, "Scoring failed. See the server's log.")
        self._metrics.count_request(response.status_code, time.perf_counter() - started)
        return response

    def _is_authenticated(self, request: Request) -> bool:
        if self._token is None:
            return True
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        return scheme.lower() == "bearer" and hmac.compare_digest(given.encode("latin-1"), self._token.encode())

    def _authenticate(self, request: Request) -> None:
        if not self._is_authenticated(request):
            raise _Refusal(
                HTTPStatus.UNAUTHORIZED, "Send the server's token in the header Authorization: Bearer TOKEN."
            )

    async def _queue(self, request: Request) -> Response:
        # A client that does not wait for "100 Continue" is still sending, and would miss the reply if it were cut off.
        self._check_size(int(request.headers.get("content-length", 0)), closes="expect" in request.headers)
        media_type = _parse_media_type(request.headers.get("content-type", ""))
        own = self._board.own
        if own["pending"] >= self._limits.queue_length:
            raise _Refusal(HTTPStatus.SERVICE_UNAVAILABLE, f"{own['pending']} requests are waiting. Retry later.")
        own["pending"] += 1
        try:
            body = await asyncio.wait_for(self._read_body(request), self._limits.timeout_s)
            return await asyncio.get_running_loop().run_in_executor(self._executor, self._score, body, media_type)
        except TimeoutError, ClientDisconnect:
            message = "The request body did not arrive. Send it again."
            raise _Refusal(HTTPStatus.REQUEST_TIMEOUT, message, closes=True) from None
        finally:
            own["pending"] -= 1

    def _check_size(self, size: int, *, closes: bool = False) -> None:
        if size > self._limits.request_bytes:
            message = f"A request may have at most {self._limits.request_bytes:,} bytes. Send fewer rows at once."
            raise _Refusal(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message, closes=closes)

    async def _read_body(self, request: Request) -> bytes:
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            self._check_size(len(body))
        return bytes(body)

    def _score(self, body: bytes, media_type: str) -> Response:
        if (state := self._models.state).is_withdrawn:
            message = f"Version {state.version} was withdrawn, and no other could be loaded. See /health."
            raise _Refusal(HTTPStatus.SERVICE_UNAVAILABLE, message)
        try:
            return self._answer(body, media_type)
        except Exception:
            self._board.add_outcome(is_refused=True)
            raise

    def _answer(self, body: bytes, media_type: str) -> Response:
        model, query = self._models.route(partial(parse_query, body, media_type))
        explanations = model.explain(query) if query.explain else None
        if self._request_log is None or not query.rows:
            predictions = model.predict(query)
        else:
            predictions, outputs = model.predict_for_log(query)
            self._request_log.add(model, query.rows, outputs, len(body))
        reply = encode_reply(predictions, model.version, explanations)
        self._models.remember(model, query)
        own = self._board.own
        own["rows"] += len(query.rows)
        own["omitted_values"] += model.count_omitted_values(query.rows)
        unscored = model.count_unscored_rows(query.rows, predictions)
        own["unscored_rows"] += unscored
        self._board.add_outcome(is_refused=2 * unscored > len(query.rows))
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
