"""Time zones. Spark accepts every Java zone ID, while Arrow knows only IANA names."""

from __future__ import annotations

import re
from functools import lru_cache
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError

JAVA_ZONES = {
    **dict.fromkeys(("Z", "UT"), "UTC"),
    "ACT": "Australia/Darwin", "AET": "Australia/Sydney", "AGT": "America/Argentina/Buenos_Aires",
    "ART": "Africa/Cairo", "AST": "America/Anchorage", "BET": "America/Sao_Paulo", "BST": "Asia/Dhaka",
    "CAT": "Africa/Harare", "CNT": "America/St_Johns", "CST": "America/Chicago", "CTT": "Asia/Shanghai",
    "EAT": "Africa/Addis_Ababa", "ECT": "Europe/Paris", "IET": "America/Indiana/Indianapolis", "IST": "Asia/Kolkata",
    "JST": "Asia/Tokyo", "MIT": "Pacific/Apia", "NET": "Asia/Yerevan", "NST": "Pacific/Auckland",
    "PLT": "Asia/Karachi", "PNT": "America/Phoenix", "PRT": "America/Puerto_Rico", "PST": "America/Los_Angeles",
    "SST": "Pacific/Guadalcanal", "VST": "Asia/Ho_Chi_Minh", "EST": "-05:00", "MST": "-07:00", "HST": "-10:00",
}  # fmt: skip
OFFSET = re.compile(r"(?:UTC|GMT|UT)?([+-])(\d\d?)(?::?([0-5]?\d)(?::?([0-5]\d))?)?")
SYSTEM_V = re.compile(r"SystemV/[A-Z]ST(\d+)([A-Z]DT)?")
MAX_OFFSET_HOURS = 18
HOUR_US = 3_600_000_000


@lru_cache(maxsize=64)
def normalize_zone(zone: str) -> str:
    """Convert a Spark time zone ID to a region name or an offset "+HH:MM[:SS]". Raises ValueError if it is unknown."""
    name = JAVA_ZONES.get(zone, zone)
    if (offset := OFFSET.fullmatch(name)) and int(offset[2]) <= MAX_OFFSET_HOURS:
        sign, hours, minutes, seconds = offset.groups("")
        return f"{sign}{hours:0>2}:{minutes:0>2}" + (f":{seconds}" if seconds.strip("0") else "")
    try:
        if not SYSTEM_V.fullmatch(name):
            ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise InvalidValueError(
            f'Unknown time zone {zone!r}. Use a name such as "Europe/Paris" or an offset such as "+01:00".'
        ) from None
    return name


def to_naive_local_time(instants: pa.Array, zone: str) -> pa.Array:
    """Convert timezone-aware timestamps to naive timestamps, in microseconds, that show the local time in `zone`."""
    zone, instants = normalize_zone(zone), instants.cast(pa.timestamp("us", "UTC"), safe=False)
    micros = instants.cast(pa.int64())
    if offset := OFFSET.fullmatch(zone):
        sign, hours, minutes, seconds = offset.groups("0")
        shift = int(f"{sign}1") * (int(hours) * 3600 + int(minutes) * 60 + int(seconds)) * 10**6
        return pc.add(micros, shift).cast(pa.timestamp("us"))
    if legacy := SYSTEM_V.fullmatch(zone):
        standard = pc.subtract(micros, int(legacy[1]) * HOUR_US)
        summer = bool(legacy[2]) * HOUR_US * _is_system_v_daylight_saving_time(standard.fill_null(0).to_numpy())
        return pc.add(standard, pa.array(summer)).cast(pa.timestamp("us"))
    try:
        return pc.local_timestamp(instants.cast(pa.timestamp("us", zone)))
    except pa.ArrowInvalid:
        # The host lacks the zone, for example a legacy name; Python also searches the tzdata package.
        local = [t and t.astimezone(ZoneInfo(zone)).replace(tzinfo=None) for t in instants.to_pylist()]
        return pa.array(local, pa.timestamp("us"))


def attach_zone(local: pa.Array, zone: str) -> pa.Array:
    """Convert naive timestamps to timezone-aware ones. They stay naive if Arrow lacks the zone."""
    try:
        pc.assume_timezone(pa.array([0], local.type), zone, ambiguous="earliest", nonexistent="latest")
    except pa.ArrowInvalid:  # probed with one value, so that the type of the result does not depend on the rows
        return local
    return pc.assume_timezone(local, zone, ambiguous="earliest", nonexistent="latest")


def _is_system_v_daylight_saving_time(standard_us: Array) -> Array:
    """Return a mask of the timestamps that fall in daylight saving time in Java's legacy "SystemV/..." time zones.

    That period lasts from the last Sunday of April to the last Sunday of October. The input is local standard time in
    microseconds.
    """
    times = standard_us.astype("datetime64[us]")
    january = times.astype("datetime64[Y]").astype("datetime64[M]")
    start, end = (
        np.busday_offset(january + np.timedelta64(months, "M"), -1, "forward", "Sun") + np.timedelta64(hour, "h")
        for months, hour in ((4, 2), (10, 1))
    )
    return np.asarray((times >= start) & (times < end))
