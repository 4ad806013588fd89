"""Access to a Spark session's settings, most of which a managed platform may hide or refuse to change.

Serverless Databricks raises CONFIG_NOT_AVAILABLE for all but a few settings, even if the call passes a default.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

REFUSED_SETTING = re.compile("CONFIG_NOT_AVAILABLE|CANNOT_MODIFY_CONFIG|SESSION_MUTATION_IN_DECLARATIVE_PIPELINE")


def read_setting(spark: Any, key: str, default: str = "", *, hidden: str | None = None) -> str:
    """Return a setting, or `default` if it is unset. For a hidden setting, return `hidden` if given, else `default`."""
    try:
        value = spark.conf.get(key, None)
    except Exception as e:  # this module does not import PySpark
        if REFUSED_SETTING.search(str(e)):
            return default if hidden is None else hidden
        raise
    return default if value is None else str(value)


def change_setting(spark: Any, key: str, value: str) -> bool:
    """Change a setting of the session, and return whether the platform allowed the change."""
    try:
        spark.conf.set(key, value)
    except Exception as e:
        if REFUSED_SETTING.search(str(e)):
            return False
        raise
    return True


@contextmanager
def override_setting(spark: Any, key: str, value: str) -> Iterator[bool]:
    """Change a setting for the duration of a `with` block, and yield whether the platform allowed the change."""
    before = read_setting(spark, key)
    is_changed = change_setting(spark, key, value)
    try:
        yield is_changed
    finally:
        if is_changed and before:
            spark.conf.set(key, before)
        elif is_changed:
            spark.conf.unset(key)
