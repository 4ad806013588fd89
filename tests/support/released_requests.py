"""Send requests to `sparkdl serve`."""

from __future__ import annotations

import asyncio
import contextlib
import csv
import http.client
import json
from unittest import mock

from tests.support.commands import require_success


def post(port, body):
    """Return the status and the reply. An error's message is left out, because its wording may change."""
    media_type, text = ("text/csv", body) if isinstance(body, str) else ("application/json", json.dumps(body))
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)) as connection:
        connection.request("POST", "/invocations", text, {"Content-Type": media_type})
        response = connection.getresponse()
        reply = {key: value for key, value in json.loads(response.read()).items() if key != "message"}
        return {"status": response.status, "reply": reply}


def send_requests(folder, server, requests):
    """Run `sparkdl serve` in this process until it has answered the requests, and return the responses by name."""

    async def send(running):
        port = running.servers[0].sockets[0].getsockname()[1]
        for name, body in requests.items():
            responses[name] = await asyncio.to_thread(post, port, body)

    responses = {}
    arguments = [folder / word if "/" in word else word for word in server.split()]
    limit = csv.field_size_limit()  # the server sets it for the whole process
    with mock.patch("uvicorn.Server.main_loop", send):  # which would only wait for a signal
        require_success("serve", *arguments, "--port", 0)
    csv.field_size_limit(limit)
    return responses
