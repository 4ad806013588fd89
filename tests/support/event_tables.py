"""Random rows and events for the point-in-time join, and a join that compares every row with every event."""

from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.errors import DataError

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
NOW = 1_700_000_000
DAYS = [datetime(2024, 3, 10) - timedelta(days) for days in (2, 1, 0)]
HOURS = [datetime(2024, 3, 10) - timedelta(hours=hours) for hours in (12, 1, 0)]
NOON = datetime(2024, 3, 10, 12)
# The time of a row, the times of its events, and the positions of those that it sees.
SEEN = {
    "east": ("2024-03-10", ["2024-03-09T23:30:00+09:00", "2024-03-10T08:00:00+09:00"], [0]),
    "west": (date(2024, 3, 10), ["2024-03-09 23:30-0500", "2024-03-10 00:30-0400"], [0]),
    "offset in the row": ("2024-03-10T20:00-05:00", ["2024-03-10 19:00", "2024-03-10 21:00"], [0]),
    "one time among dates": (NOON, [datetime(2023, 1, 5, 8, 30), *DAYS], [0, 1, 2]),
    "a later time": (NOON, [*DAYS, datetime(2024, 3, 12, 1)], [0, 1]),
    "hourly series": (NOON, HOURS, [0, 1, 2]),
    "sparse bookings": (NOON, [datetime(2024, 2, 1, 18), DAYS[2], datetime(2024, 3, 10, 9, 30)], [0, 1, 2]),
    "one full hour among dates": (NOON, [datetime(2023, 1, 5, 8), *DAYS], [0, 1, 2]),
    "a counter that looks like a date": (20010115, [100], [0]),
    "a distant end": (NOW, [NOW - 1, 253_402_214_400], [0]),
}
# The time of a row, the times of its events, and the error.
REFUSED = {
    "rows in milliseconds": (NOW * 1000, [NOW - 1, NOW + 1], "one unit"),
    "events in milliseconds": (float(NOW), [NOW * 1000], "one unit"),
    "digits beside seconds": (20240101, [NOW], "YYYYMMDD"),
    "dates as digits": (20240101, [20231215, 20231231], "YYYYMMDD"),
}


def list_seen(attach, now, times):
    """Return the positions of the events that one row sees. `attach` joins two Arrow tables."""
    events = pa.table({"user": [1] * len(times), "at": times, "n": range(len(times))})
    (history,) = attach(pa.table({"user": [1], "at": [now]}), events)
    return [event["n"] for event in history]


def check_keys_and_fields(attach):
    """Test blank and unmatched keys, structs, and offsets in fields. `attach` returns the histories of two tables."""
    rows = pa.table({"user": ["", " ", "a"], "at": ["2024-03-10"] * 3})
    cart = {"price": 2.5, "sent": {"on": "2024-03-10T07:00+09:00"}}
    events = pa.table({"user": ["", " ", "a"], "at": ["2024-03-09T18:00+09:00"] * 3, "cart": [cart] * 3})
    event = {"at": datetime(2024, 3, 9, 18), "age": 0.25, "cart.price": 2.5, "cart.sent.on": "2024-03-10T07:00"}
    assert sorted(attach(rows, events), key=len) == [[], [], [event]]
    strangers = pa.table({"user": [f"C{i}" for i in range(10)], "at": ["2024-03-10"] * 10})
    assert attach(strangers[:9], events) == [[]] * 9
    with pytest.raises(DataError, match=r"keys such as \['C\d'\].*events \['a'\]"):
        attach(strangers, events)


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
    is_local = times.count("offset text") == 1 and "aware" not in times
    expected = join_by_comparing_all(rows, events, PARIS if "aware" in times else UTC, is_local, **options)
    return pa.table(rows), pa.table(events), {"key": ["user", "shop"], "time": "at", **options}, expected


def join_by_comparing_all(rows, events, zone, is_local, latest, delay):
    """Return the (number, age) of each row's events. With `is_local`, offsets are ignored."""

    def read(columns):
        for user, shop, at, item, number in zip(*columns.values(), strict=True):
            if isinstance(at, str):
                at = date.fromisoformat(at) if len(at) == 10 else datetime.fromisoformat(at)
            is_date = type(at) is date
            at = datetime.combine(at, time()) if is_date else at
            if isinstance(at, datetime):
                at = (at if at.tzinfo and not is_local else at.replace(tzinfo=zone)).astimezone(UTC)
            key = None if None in (user, shop, at) else (int(user), shop)
            yield key, at, is_date, (item is None, item or "", number)

    def is_midnight(at):
        return isinstance(at, datetime) and time() in (at.time(), at.astimezone(zone).time())

    def find_end(key, at, is_date):
        earlier = [is_midnight(each) for own, each, _, _ in listed if own == key and each < at]  # all on a full hour
        is_date = is_date or (is_midnight(at) and 3 * earlier.count(False) <= len(earlier))
        return at + timedelta(days=1, microseconds=-1) if is_date else at

    listed = [event for event in read(events) if event[0]]
    known = [(key, at, find_end(key, at, is_date), tie) for key, at, is_date, tie in listed]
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
