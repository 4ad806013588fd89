"""The titles, with units, that charts and reports give to the keys of a training history."""

from __future__ import annotations

from sparkdl._base.text import AVERAGED_METRICS

ACRONYMS = {word: word.upper() for word in ("auc", "f1", "mae", "mase", "mb", "mse", "ndcg", "rmse")}
ACRONYMS |= {"iou": "IoU", "r2": "R²"}
# A key that is not listed is its own title, with spaces for its underscores.
TITLES = {
    **{f"{name}_macro": f"{ACRONYMS.get(name, name)} (macro)" for name in AVERAGED_METRICS},
    **{f"{name}_binary": f"{ACRONYMS.get(name, name)} (positive class)" for name in AVERAGED_METRICS},
    "coverage_80": "coverage of the 80 % interval",
    "pinball": "pinball loss",
    "samples_per_s": "throughput (samples/s)",
    "sent_mb": "data sent by one worker (MB per epoch)",
    "sent_ratio": "data sent (fraction of an uncompressed allreduce)",
    "cross_site_mb": "data sent between sites (MB per epoch)",
    "staleness": "mean staleness (updates)",
    "staleness_max": "maximum staleness (updates)",
    "pushes_dropped": "dropped gradients (per epoch)",
    "rounds": "rounds of averaging",
    "period": "steps between exchanges",
    "distance": "distance of a replica from the shared weights",
    "consensus_distance": "distance of the replicas from their mean",
    "objective": "L-BFGS objective",
    "evaluations": "L-BFGS gradient evaluations",
    "converged": "converged (1 for yes)",
}
LOSS_NOTE = (
    "The loss is what training minimizes. It includes any label smoothing, and scores each member of an ensemble "
    "separately. The log loss scores the probability that the model as a whole gives to the true class."
)


def format_title(key: str) -> str:
    """Return the title of a history key without its "val_" prefix, such as "RMSE: age" for "rmse/age".

    The function `title` in the dashboard's dom.js applies the same rule to the same tables.
    """
    name, _, target = key.partition("/")
    title = TITLES.get(name) or " ".join(ACRONYMS.get(word, word) for word in name.split("_"))
    return f"{title}: {target}" if target else title
