"""Requests to `sparkdl serve` for each kind of model, and a release's replies to them."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import csv
import http.client
import io
import json
import shutil
from functools import partial
from unittest import mock

import numpy as np
import pyarrow as pa

import sparkdl
from tests.support import releases
from tests.support.commands import require_success

# The arguments of each server. Paths are relative to the release's folder.
SERVERS = [
    "tabular/model",
    "tabular/model --skip-invalid",
    "classification/model",
    "regression/model",
    "custom/model --allow-code tests.support.releases",
    *(f"tasks/{name}" for name in ("quantiles", "poisson", "targets", "tags", "ngrams", "frozen_encoder", "lora")),
    *(f"models/{name}" for name in ("bagged", "anomaly", "autoencoder", "pairs", "forecaster", "recommender")),
    *(f"served/{name}" for name in ("skip", "cnn", "image", "reconstruction")),
    "--registry production/registry --name golden",
]
if releases.VERSION >= (0, 5):
    SERVERS += [f"{model} --allow-omitted" for model in ("tabular/model", "served/skip", "models/forecaster")]
# The requests in which a row omits a field.
OMISSIONS = ("last_row_omits", "first_row_omits", "each_row_omits_another", "all_rows_omit", "misspelled_column")


def encode_image(value):
    from PIL import Image

    file = io.BytesIO()
    Image.new("RGB", (4, 4), (round(127 + 127 * value), 90, 30)).save(file, "PNG")
    return file.getvalue()


def make_rows(start=0):
    rows = releases.make_mixed_rows(start)
    a = rows["a"].to_numpy()
    rows = rows.append_column("pixels", pa.array(np.outer(a, np.arange(4)).round(2).tolist()))
    return rows.append_column("photo", pa.array(map(encode_image, a)))


def save_further_models(folder):
    """Save the kinds of model that `releases.record` does not."""
    encoder = shutil.copytree(releases.GOLDEN.parent / "pretrained" / "resnet", "resnet")
    tabular = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2}
    photo = {"kind": "image", "encoder": encoder}
    cases = {
        "skip": (tabular, sparkdl.DataSpec(["a", "b", "color"], "label", handle_invalid="skip")),
        "cnn": ({"name": "cnn", "filters": [4], "hidden": 8}, sparkdl.DataSpec(["pixels"], "label", shape=(2, 2, 1))),
        "image": ("tabular", sparkdl.DataSpec(["photo"], "label", columns={"photo": photo})),
        "reconstruction": ({"name": "mlp", "hidden": [4]}, sparkdl.DataSpec(["a", "b"], task="autoencoder")),
    }
    for name, (net, spec) in cases.items():
        if not (folder / name).exists():
            sparkdl.fit(make_rows(), net, spec, training={"epochs": 3}, workers=1).save(str(folder / name))


def format_value(value):
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value.isoformat()


def choose_rows_and_params(folder, server):
    """Return JSON rows that a server can score, and params that make its reply as detailed as possible."""
    path = "tabular/model" if "--registry" in server else server.split()[0]  # they have the same features
    histories = releases.make_histories().take([key + 8 * day for key in range(2) for day in range(26, 30)])
    if path == "models/forecaster":
        rows, params = histories.drop_columns("item"), {"quantiles": [0.1, 0.9], "mean": True}
    elif path == "models/recommender":
        rows, params = histories.drop_columns("value"), {"k": 2}
    else:
        features = sparkdl.load(str(folder / path)).data.spec.features
        rows, params = make_rows(100).slice(0, 2).select(list(features)), {"named": True}
    return json.loads(json.dumps(rows.to_pylist(), default=format_value)), params


def omit(row, column):
    return {name: value for name, value in row.items() if name != column}


def make_requests(folder, server):
    """Map names to request bodies. A string is sent as CSV, and anything else as JSON."""
    rows, params = choose_rows_and_params(folder, server)
    columns = list(rows[0])
    first, last = columns[0], columns[-1]
    batches = {
        "params": rows,
        "last_row_omits": [*rows[:-1], omit(rows[-1], last)],
        "all_rows_omit": [omit(row, last) for row in rows],
    }
    requests = {"records": {"dataframe_records": rows}}
    if server.startswith(("tabular/", "served/skip")):
        batches |= {
            "one_row": rows[:1],
            "nulls": [rows[0] | {first: None}, rows[1] | {last: None}],
            "first_row_omits": [omit(rows[0], first), rows[1]],
            "each_row_omits_another": [omit(rows[0], first), omit(rows[1], last)],
            "misspelled_column": [omit(rows[0], last) | {"colour": rows[0][last]}],
            "extra_field": [rows[0] | {"id": 7}, rows[1]],
            "unseen_category": [rows[0] | {last: "violet"}],
            "number_as_text": [rows[0] | {first: "0.5"}],
            "word_as_number": [rows[0], rows[1] | {first: "many"}],
        }
    if server in ("tabular/model", "classification/model", "tasks/ngrams"):
        values = [list(row.values()) for row in rows]
        requests |= {
            "split": {"dataframe_split": {"columns": columns, "data": values}},
            "instances": {"instances": rows, "params": {"probability": True}},
            "by_column": {"inputs": {name: [row[name] for row in rows] for name in columns}},
            "by_position": {"inputs": values if len(columns) > 1 else [row[first] for row in rows]},
            "csv": "".join(",".join(map(str, line)) + "\n" for line in [columns, *values]),
            "unknown_layout": {"rows": rows},
            "unknown_param": {"instances": rows, "params": {"temperature": 1}},
        }
    return requests | {name: {"dataframe_records": batch, "params": params} for name, batch in batches.items()}


def post(port, body):
    """Return the status and the reply. An error's message is left out, because its wording may change."""
    media_type, text = ("text/csv", body) if isinstance(body, str) else ("application/json", json.dumps(body))
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)) as connection:
        connection.request("POST", "/invocations", text, {"Content-Type": media_type})
        response = connection.getresponse()
        return {"status": response.status, "reply": omit(json.loads(response.read()), "message")}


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


def record_server(folder, server):
    requests = make_requests(folder, server)
    responses = send_requests(folder, server, requests)
    assert responses["records"]["status"] == responses["params"]["status"] == 200, (server, responses)
    return {name: {"body": body, **responses[name]} for name, body in requests.items()}


def record(folder):
    save_further_models(folder / "served")
    releases.add_records(folder / "requests.json", SERVERS, partial(record_server, folder))
