"""Deletion of a local Spark's shuffle files in the middle of a job, as if an executor had been lost."""

import os
from pathlib import Path

RETRY_CHECK = "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch"


class ShuffleLoss:
    """Passes on a task's results. Once `tasks` tasks have finished, it deletes all shuffle files, `times` in a row."""

    def __init__(self, spark, folder, tasks=2, times=1):
        self.scratch = Path(spark.conf.get("spark.local.dir"))
        self.folder, self.tasks, self.times = folder, tasks, times
        folder.mkdir()

    @property
    def count(self):
        return len(list(self.folder.glob("lost-*")))

    def __call__(self, results):
        yield from results
        (self.folder / f"done-{os.urandom(8).hex()}").touch()
        number = self.count
        if number < self.times and len(list(self.folder.glob("done-*"))) >= self.tasks * (number + 1):
            (self.folder / f"lost-{number}").touch()
            delete_shuffle_files(self.scratch)


def delete_shuffle_files(scratch):
    for path in Path(scratch).glob("blockmgr-*/*/shuffle_*"):
        path.unlink(missing_ok=True)
