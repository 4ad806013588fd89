"""Score each recorded model in a process that has loaded no other model, and print the results as JSON.

The test process has imported the classes of every task, so it would find them under any stored name.
"""

import json
import multiprocessing
import sys
import traceback

from sparkdl import load
from tests.support import releases


def score(path):
    """Return the predictions that the release has recorded for a model, or None for a model without a record."""
    model = load(str(releases.GOLDEN / path))
    _, group, *rest = path.split("/")
    if len(rest) > 1:
        return None
    if group == "tasks":
        return model.predict(releases.make_mixed_rows(100).slice(0, 6)).tolist()
    if group == "models":
        return releases.score_later_model(rest[0], model)
    return releases.score_served_model(model) if group == "served" else releases.predict(model)


def try_to_score(path):
    try:
        return {"predictions": score(path)}
    except Exception:
        return {"error": traceback.format_exc()}


if __name__ == "__main__":
    import pandas  # noqa: F401  # once, instead of in each process

    assert not [name for name in sys.modules if name.startswith("sparkdl.apps.")]
    paths = sys.argv[1:]
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        print(json.dumps(dict(zip(paths, pool.map(try_to_score, paths, chunksize=1), strict=True))))
