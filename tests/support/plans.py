"""The plans of many fits. `python -m tests.support.plans` records them in `tests/golden/plans.json`."""

import json
import logging
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa

from sparkdl import optim
from sparkdl._base.omissions import resolve_field
from sparkdl.api.specs import resolve_spec
from sparkdl.backends.base import TaskSlots
from sparkdl.config.settings import flatten_settings
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, ParameterServer
from sparkdl.strategies._local_steps import adapt_to_replicas
from tests.support.task_cases import CASES, ENCODER

GOLDEN = Path(__file__).parents[1] / "golden" / "plans.json"
WORKERS = 8
N = np.arange(240)
TABLE = pa.table(
    {
        "x": np.sin(N),
        "shop_id": N % 7,
        "weight": [f"{n * 37 % 211} kg" for n in N],
        "count": [str(n * 13 % 199) for n in N],
        "note": [f"word{n % 70} and word{n % 51} are in this long sentence" for n in N],
        "vector": list(np.sin(np.outer(N, np.arange(1, 65)))),
        "y": N % 3,
    }
)
COLUMNS = {"features": ["x", "shop_id", "weight", "count"], "label": "y"}
VECTOR = {"features": ["vector"], "label": "y"}
NOTE = {"features": ["note"], "label": "y"}
TASKS = ("regression", "quantile", "multilabel", "anomaly", "autoencoder", "forecasting", "recommendation")
NETWORKS = {
    "tabular": (TABLE, "tabular", COLUMNS),
    "mlp": (TABLE, "mlp", COLUMNS),
    "table_with_text": (TABLE, "tabular", NOTE | {"features": ["x", "note"]}),
    "n_grams": (TABLE, "tabular", NOTE | {"columns": {"note": "text"}}),
    "fine_tuning": (TABLE, "tabular", NOTE | {"columns": {"note": ENCODER}}),
    "resnet20": (TABLE, "resnet20", VECTOR | {"shape": [8, 8, 1]}),
    "lstm_classifier": (TABLE, "lstm_classifier", VECTOR | {"shape": [8, 8]}),
    **{name: (CASES[name].make_rows(240, 0), CASES[name].model, CASES[name].spec) for name in TASKS},
    "named_classifier": (TABLE, ENCODER["encoder"], NOTE),
    "named_tagger": (CASES["tagging"].make_rows(240, 0), CASES["tagging"].model, CASES["tagging"].spec),
    "language_model": (CASES["generation"].make_rows(240, 0), CASES["generation"].model, CASES["generation"].spec),
}
SIZES = (300, 5_000, 50_000, 300_000, 5_000_000)
SETTINGS = {
    "epochs": {"training": {"epochs": 10}},
    "batch_32": {"training": {"batch_size": 32}},
    "batch_2048": {"training": {"batch_size": 2048}},
    "lr": {"optimizer": {"lr": 0.02}},
    "sgd": {"optimizer": "sgd"},
}
TABULAR_SETTINGS = {
    "fast": {"training": {"effort": "fast"}},
    "best": {"training": {"effort": "best"}},
    "hidden": {"net": {"name": "tabular", "hidden": 64}},
    "bags": {"net": {"name": "tabular", "bags": 3}},
}
STRATEGIES = {
    "sharded": AllReduce(shard_optimizer=True),
    "averaging": ModelAveraging(outer=optim.DiLoCo()),
    "driver_averaging": ModelAveraging(through="driver"),
    "gossip": Gossip(),
    "servers": ParameterServer(),
}


def list_scenarios(network):
    """Yield the name, the training rows, the settings and the strategy of each fit."""
    for rows in SIZES:
        yield f"{rows}", rows, {}, None
    for rows in (5_000, 300_000):
        for name, settings in (SETTINGS | (TABULAR_SETTINGS if network == "tabular" else {})).items():
            if (rows, name) != (300_000, "best"):  # which is refused
                yield f"{rows} {name}", rows, settings, None
        for name, strategy in STRATEGIES.items() if network in ("tabular", "mlp", "named_classifier") else ():
            yield f"{rows} {name}", rows, {}, strategy


def describe_plans(network):
    """Plan each scenario as if the network's data had the scenario's number of rows."""
    data, net, spec = NETWORKS[network]
    spec = resolve_spec(spec)
    with read_data(resolve_arguments(data, spec, FitSettings(net), workers=1)) as dataset:
        info = dataset.shards.info
    plans = {f"{network} data": describe_data(info)}
    slots = TaskSlots(WORKERS)
    for name, rows, settings, strategy in list_scenarios(network):
        request = resolve_arguments(data, spec, FitSettings(**{"net": net} | settings), strategy=strategy)
        request = replace(request, workers=WORKERS, settings=replace(request.settings, loss=dataset.loss))
        cluster = describe_cluster(request, *request.strategy.plan(WORKERS, slots), slots)
        sized = replace(info, train_counts=(rows,), valid_counts=(rows // 10 if info.valid_rows else 0,))
        plans[f"{network} {name}"] = describe_plan(plan_for_data(request, sized, cluster))
    return json.loads(json.dumps(plans), parse_float=lambda text: float(f"{float(text):.9g}"))


def describe_data(info):
    names = ("valid_fraction", "ambiguous", "min_category_count", "category_dropout", "standardize", "scale")
    kinds = getattr(info.preprocess, "column_kinds", {})
    return {name: resolve_field(info.spec, name) for name in names} | {
        "kinds": {name: type(kind).__name__ for name, kind in kinds.items()},
        "bins": info.spec.numbers and [info.spec.numbers.bins, info.spec.numbers.adaptive],
        "shape": list(info.shape),
    }


def describe_rule(rule):
    """Return the name of an optimizer or a schedule, and the arguments that differ from its defaults."""
    if isinstance(rule, optim.WarmUp):
        return describe_rule(rule.then) | {"warmup_epochs": rule.epochs}
    plain = flatten_settings(rule=type(rule)()) | {"rule.name": None}
    values = flatten_settings(rule=rule)
    return {key.removeprefix("rule."): value for key, value in values.items() if value != plain.get(key)}


def describe_plan(plan):
    fit_spec = plan.fit_spec
    names = ("epochs", "batch_size", "steps_per_epoch", "microbatch_size", "ema_decay", "embedding_updates")
    layers = flatten_settings(model=fit_spec.model.net)
    values = {name: getattr(fit_spec.training, name) for name in names} | {
        "optimizer": describe_rule(fit_spec.optimizer),
        "schedule": describe_rule(fit_spec.schedule),
        "callbacks": [[type(each).__name__, each.monitor, getattr(each, "patience", None)] for each in plan.callbacks],
        "metrics": fit_spec.metrics.names,
        "parameters": fit_spec.model.layout.num_trainable,
        "dropout": sorted({value for key, value in layers.items() if key.endswith(".rate")}),
        "networks": plan.finisher.networks,
        "variants": plan.finisher.variants if plan.finisher.networks > 1 else None,
        "workers": plan.workers,
        "sync_batch_norm": getattr(plan.strategy, "sync_batch_norm", False),
    }
    if isinstance(plan.strategy, ModelAveraging):
        rounds = plan.strategy._resolve(fit_spec, WORKERS)
        values["rounds"] = [rounds.period, rounds.optimizer_state, rounds.outer.get_momentum(WORKERS)]
        values["local_optimizer"] = describe_rule(adapt_to_replicas(fit_spec, WORKERS).optimizer)
    if isinstance(plan.strategy, Gossip):
        values["period"] = plan.strategy._choose_period(fit_spec, WORKERS)
    return values


def record_plans():
    plans = {name: plan for network in NETWORKS for name, plan in describe_plans(network).items()}
    lines = [f"{json.dumps(name)}: {json.dumps(plan)}" for name, plan in plans.items()]
    GOLDEN.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    record_plans()
