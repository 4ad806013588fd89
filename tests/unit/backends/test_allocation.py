"""The default worker count and the slot limit under dynamic allocation."""

from __future__ import annotations

import pytest

from sparkdl.backends.spark.allocation import estimate_task_capacity

MAX = "dynamicAllocation.maxExecutors"


@pytest.mark.parametrize(
    ("current", "settings", "default", "limit"),
    [
        (0, {}, 2, None),
        (0, {"executor.cores": 4, MAX: 1000}, 8, 4000),
        (0, {"executor.cores": 4, "task.cpus": 2, "dynamicAllocation.minExecutors": 5}, 10, None),
        (0, {"executor.cores": 4, MAX: 1}, 4, 4),
        (0, {"executor.cores": 1, "task.cpus": 0.1, MAX: 3}, 20, 30),
        (0, {"executor.cores": 4, "task.cpus": 1.5}, 4, None),
        (12, {"executor.cores": 4}, 12, None),
        (0, {"master": "spark://master:7077", MAX: 1}, 1, None),
        (0, {"master": "spark://master:7077", "executor.cores": 4, "cores.max": 4}, 4, 4),
        (3, {"master": "local[3]"}, 0, 3),
        (3, {"dynamicAllocation.enabled": False}, 0, 3),
    ],
)
def test_slots_follow_the_allocation_settings(current: int, settings: dict, default: int, limit: int | None) -> None:
    settings = {"master": "yarn", "dynamicAllocation.enabled": True} | settings
    slots = estimate_task_capacity(current, {f"spark.{key}": str(value) for key, value in settings.items()}.get)
    assert (slots.tasks, slots.default, slots.capacity) == (current, default, limit)
