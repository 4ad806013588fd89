"""The two tables of three million rows."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from bench.data.archives import read_members
from bench.data.converters._draws import draw_mask

TEST_SHARE = 0.1
LATE_MINUTES = 15
ACCURATE_TAG = 1801
INACCURATE_TAG = 1802


def convert_flights(file: Path) -> pd.DataFrame:
    """Label late flights, and mark a random tenth as test rows."""
    flights = pd.read_parquet(file)
    rows = flights[["date", "distance", "origin", "destination"]].astype({"distance": np.int32})
    return rows.assign(y=flights.delay > LATE_MINUTES, _test=draw_mask(len(rows), TEST_SHARE))


def convert_soccer(archive: Path) -> pd.DataFrame:
    """Return the events that are tagged as accurate or not, and mark a random tenth of the matches as test rows."""
    matches = []
    for _, content in read_members(archive, "processed/files/*.json"):
        rows = pd.DataFrame(_describe_events(json.loads(content)["events"]))
        matches.append(rows.astype(dict.fromkeys(rows.select_dtypes("integer"), np.int32)))
    is_test = np.repeat(draw_mask(len(matches), TEST_SHARE), [len(rows) for rows in matches])
    return pd.concat(matches).assign(_test=is_test)


def _describe_events(events: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the rows of a match. They omit an event's end position and other tags, which reveal its outcome."""
    previous: dict[str, Any] = {"subEventName": None, "playerId": 0, "teamId": None}
    for event in events:
        tags = {tag["id"] for tag in event["tags"]}
        if tags & {ACCURATE_TAG, INACCURATE_TAG}:
            yield {
                "period": event["matchPeriod"],
                "second": int(event["eventSec"]),
                "team_id": event["teamId"],
                "player_id": event["playerId"],
                "action": event["subEventName"],
                "x_position": event["positions"][0]["x"],
                "y_position": event["positions"][0]["y"],
                "previous_action": previous["subEventName"],
                "previous_player_id": previous["playerId"],
                "same_team": previous["teamId"] == event["teamId"],
                "y": ACCURATE_TAG in tags,
            }
        previous = event
