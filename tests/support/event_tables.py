"""Random rows and events for the point-in-time join, and a join that compares every row with every event."""

from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest

PARIS = ZoneInfo("Europe/Paris")
START = datetime(2024, 10, 24, tzinfo=UTC)  # three days before the clocks of Paris go back
# How an instant is stored.
TIMES = {
    "aware": lambda t: t.astimezone(PARIS),
    "naive": lambda t: t.replace(tzinfo=None),
    "date": lambda t: t.date(),
    "text": lambda t: f"{t:%Y-%m-%d %H:%M}",
    "date text": lambda t: f"{t:%Y-%m-%d}",
    "offset text": lambda t: t.astimezone(PARIS).isoformat(timespec="minutes" if t.hour % 2 else "seconds"),
    "integer": lambda t: int(t.timestamp()) // 3600 + 2**60,
    "float": lambda t: t.timestamp() / 7200,
}
KEYS = {"integer": lambda k: k + 10**10, "float": lambda k: k + 1e10, "text": lambda k: f"0{k + 10**10}"}
CLOCKS = ["aware", "naive", "date", "text", "date text", "offset text"]
TIME_PAIRS = [*((a, b) for a in CLOCKS for b in CLOCKS), ("integer", "integer"), ("float", "float")]


def draw_case(seed, times):
    """Return rows and events with many ties and nulls, the options of a join, and the expected histories."""
    rng = np.random.default_rng(seed)

    def draw(count, form):
        def blank(values):
            return [None if rng.random() < 0.08 else value for value in values]

        instants = [START + timedelta(hours=int(hours)) for hours in rng.integers(0, 30, count) * 5]
        stored_key = KEYS[rng.choice(list(KEYS))]
        return {
            "user": blank(stored_key(int(k)) for k in rng.integers(0, 3, count)),
            "shop": blank(rng.choice(["a", "é"], count).tolist()),
            "at": blank(map(TIMES[form], instants)),
            "item": blank(rng.choice(["x", "Y", "ü"], count).tolist()),
            "number": rng.permutation(count).tolist(),
        }

    rows, events = draw(40, times[0]), draw(150, times[1])
    options = {"latest": int(rng.choice([1, 3, 7, 100])), "delay": float(rng.choice([0, 0, 5 / 24, 1, 2.5]))}
    expected = join_by_comparing_all(rows, events, PARIS if "aware" in times else UTC, **options)
    return pa.table(rows), pa.table(events), {"key": ["user", "shop"], "time": "at", **options}, expected


def join_by_comparing_all(rows, events, zone, latest, delay):
    """Return the (number, age) of each row's events."""

    def read(columns):
        for user, shop, at, item, number in zip(*columns.values(), strict=True):
            if isinstance(at, str):
                at = date.fromisoformat(at) if len(at) == 10 else datetime.fromisoformat(at)
            lag = timedelta(days=1, microseconds=-1) if type(at) is date else timedelta()
            at = datetime.combine(at, time()) if type(at) is date else at
            if isinstance(at, datetime):
                at = (at if at.tzinfo else at.replace(tzinfo=zone)).astimezone(UTC)
            key = None if None in (user, shop, at) else (int(user), shop)
            yield key, at, at + lag if isinstance(at, datetime) else at, (item is None, item or "", number)

    known = [event for event in read(events) if event[0]]
    histories = []
    for key, now, _, _ in read(rows):
        unit = timedelta(days=1) if isinstance(now, datetime) else 1
        seen = sorted((end, tie, at) for own, at, end, tie in known if own == key and now - end > delay * unit)
        histories.append([(tie[-1], (now - at) / unit) for _, tie, at in seen[-latest:]])
    return histories


def check_histories(histories, expected, delay):
    assert [[event["number"] for event in history] for history in histories] == [[n for n, _ in h] for h in expected]
    ages = [event["age"] for history in histories for event in history]
    assert ages == pytest.approx([age for history in expected for _, age in history], abs=1e-9)
    assert min(ages) > delay
