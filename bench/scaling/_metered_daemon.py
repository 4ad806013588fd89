"""Spark's Python daemon, whose workers record the CPU time of each task and of its training steps.

The variable METER holds the folder of the records, and the number of steps after which a rank skips the rest (0 runs
all). This module imports nothing that a worker would not, so that the tasks pay for their own imports.
"""

from __future__ import annotations

import json
import os
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from pyspark import TaskContext, daemon

FOLDER, REAL_STEPS = json.loads(os.environ["METER"])
record: dict[str, Any] = {}  # of the current task


class StepMeter:
    """An import hook that times the steps of ranks, without importing sparkdl itself."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        """Return the spec of the module that defines the steps, with a loader that patches them."""
        if name != "sparkdl.strategies._core_steps":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            module.CoreSteps.step = _time_steps(module.CoreSteps.step)

        spec.loader.exec_module = execute_and_patch
        return spec


def _time_steps(step: Any) -> Any:
    def run_step(trainer: Any, epoch: int, index: int) -> Any:
        record["steps"] += 1
        if REAL_STEPS and len(record["steps_s"]) == REAL_STEPS:
            trainer.context.run.step += 1
            return trainer.last_result
        started = time.process_time()
        trainer.last_result = step(trainer, epoch, index)
        record["steps_s"].append(time.process_time() - started)
        return trainer.last_result

    return run_step


def main() -> None:
    """Run the daemon."""
    run_task = daemon.worker
    set_context = TaskContext._setTaskContext.__func__
    daemon_s = time.process_time()

    def remember_task(cls: type, context: TaskContext | None) -> None:
        record["context"] = context or record["context"]
        set_context(cls, context)

    def run_metered_task(*args: Any) -> int:
        record.update(context=None, steps_s=[], steps=0)
        started = time.process_time()
        code = run_task(*args)
        if (context := record.pop("context")) is not None:
            own = {"task": context.taskAttemptId(), "cpu_s": time.process_time() - started}
            with open(os.path.join(FOLDER, f"{os.getpid()}.tasks"), "a") as file:
                print(json.dumps(record | own | {"daemon": os.getppid(), "daemon_s": daemon_s}), file=file)
        return code

    sys.meta_path.insert(0, StepMeter())
    TaskContext._setTaskContext = classmethod(remember_task)
    daemon.worker = run_metered_task
    daemon.manager()


if __name__ == "__main__":
    main()
