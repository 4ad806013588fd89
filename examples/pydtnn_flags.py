"""Translate the flags of PyDTNN's benchmark program to a sparkdl configuration.

    python examples/pydtnn_flags.py --model simplemlp --dataset_train_path mnist.parquet --num_epochs 5 > mnist.toml
    sparkdl train mnist.toml

Shows a configuration that a program builds and validates. Omitted flags have PyDTNN's defaults. Pass the process count
of `mpirun` as --mpi_processes. The data must be a table with the columns "pixels" (0 to 255, channels last) and
"label". Comments in the output list what has no exact equivalent.
"""

import argparse
import json
import re
import sys
from collections.abc import Sequence
from typing import Any

from sparkdl import config

LOSS = "val_categorical_cross_entropy"
DEFAULTS: dict[str, Any] = {
    "model": "simplecnn",
    "dataset": "mnist",
    "dataset_train_path": "",
    "dataset_test_path": "",
    "validation_split": 0.0,
    "test_as_validation": False,
    "flip_images": False,
    "flip_images_prob": 0.5,
    "batch_size": 64,
    "num_epochs": 1,
    "steps_per_epoch": 0,
    "dtype": "float32",
    "history_file": "",
    "optimizer": "sgd",
    "learning_rate": 0.01,
    "learning_rate_scaling": True,
    "momentum": 0.9,
    "nesterov": False,
    "decay": 0.0,
    "beta1": 0.99,
    "beta2": 0.999,
    "rho": 0.9,
    "epsilon": 1e-7,
    "parallel": "sequential",
    "mpi_processes": 1,
    "non_blocking_mpi": False,
    "lr_schedulers": "early_stopping,reduce_lr_on_plateau,model_checkpoint",
    "warm_up_epochs": 5,
    "early_stopping_metric": LOSS,
    "early_stopping_patience": 10,
    "reduce_lr_on_plateau_metric": LOSS,
    "reduce_lr_on_plateau_factor": 0.1,
    "reduce_lr_on_plateau_patience": 5,
    "reduce_lr_every_nepochs_factor": 0.1,
    "reduce_lr_every_nepochs_nepochs": 5,
    "stop_at_loss_metric": "val_accuracy",
    "stop_at_loss_threshold": 0.0,
    "model_checkpoint_save_freq": 2,
}
DATASETS: dict[str, dict[str, Any]] = {
    "mnist": {"shape": [28, 28, 1], "scale": 1 / 255},
    "cifar10": {"shape": [32, 32, 3], "scale": 1 / 255, "standardize": True},
}
SIMPLE_CNN = [
    *({"kind": "conv2d", "filters": 4, "kernel": 3}, "relu", {"kind": "conv2d", "filters": 8, "kernel": 3}, "relu"),
    *("max_pool2d", "flatten", {"kind": "dense", "units": 128}, "relu", {"kind": "dropout", "rate": 0.5}),
    {"kind": "dense", "units": 10},
]
MODELS = {"simplemlp": {"name": "mlp", "hidden": [512] * 3}, "simplecnn": {"layers": SIMPLE_CNN}}
ZOO_NAMES = {"inceptionv3": "inception_v3", "mobilenetv1": "mobilenet_v1", "vgg11bn": "vgg11_bn", "vgg16bn": "vgg16_bn"}


def parse_flags(argv: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return the flags that can be translated, and the remaining arguments."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    choices = {"dataset": list(DATASETS), "parallel": ["sequential", "data"]}
    for name, default in DEFAULTS.items():
        convert: Any = (lambda text: text.lower() in ("true", "1", "yes")) if type(default) is bool else type(default)
        required = name == "dataset_train_path"
        parser.add_argument(f"--{name}", type=convert, default=default, choices=choices.get(name), required=required)
    return parser.parse_known_args(argv)


def translate_optimizer(flags: argparse.Namespace, notes: list[str]) -> dict[str, Any]:
    """PyDTNN's decay is decoupled, and includes the biases."""
    table = {"name": flags.optimizer, "lr": flags.learning_rate, "weight_decay": flags.decay, "exclude_vectors": False}
    if flags.optimizer == "sgd":
        return table | {"momentum": flags.momentum, "nesterov": flags.nesterov, "decoupled": True}
    notes.append("PyDTNN adds epsilon under the square root, so eps is the square root of epsilon")
    table["eps"] = flags.epsilon**0.5
    if flags.optimizer == "rmsprop":
        return table | {"rho": flags.rho, "decoupled": True}
    table |= {"beta1": flags.beta1, "beta2": flags.beta2}
    return table | ({"name": "adamw"} if flags.optimizer == "adam" else {"decoupled": True})


def add_schedulers(flags: argparse.Namespace, tables: dict[str, Any], notes: list[str]) -> None:
    """Add PyDTNN's "schedulers", which also stop the training and save the model, to `tables` in place."""
    has_validation = bool({"valid", "valid_fraction"} & tables["data"].keys())
    schedule = tables["schedule"] = {"name": "constant"}
    for name in filter(None, flags.lr_schedulers.split(",")):
        options = {key[len(name) + 1 :]: value for key, value in vars(flags).items() if key.startswith(name)}
        metric = options.get("metric", "")
        monitor = ("val_" if metric.startswith("val_") else "") + ("accuracy" if "accuracy" in metric else "loss")
        watch = {"monitor": monitor, "mode": "max" if "accuracy" in metric else "min"}
        if monitor.startswith("val_") and not has_validation:
            notes.append(f"{name} is dropped, because there are no validation rows")
        elif name.startswith("reduce_lr") and schedule["name"] != "constant":
            notes.append(f"{name} is dropped, because only one schedule can reduce the rate")
        elif name == "reduce_lr_on_plateau":
            schedule |= watch | {"name": "on_plateau", "gamma": options["factor"], "patience": options["patience"]}
        elif name == "reduce_lr_every_nepochs":
            schedule |= {"name": "step", "gamma": options["factor"], "every": options["nepochs"]}
        elif name == "warm_up":
            schedule["warmup_epochs"] = options["epochs"]
            notes.append("the warm-up starts near 0, not at the rate of one process, and delays the schedule")
        elif name == "early_stopping":
            tables["training"]["early_stopping"] = watch | {"patience": options["patience"]}
        elif name == "stop_at_loss":
            tables["training"]["stop_at"] = watch | {"value": options["threshold"]}
        elif name == "model_checkpoint":
            tables["checkpoint"] = {"folder": f"checkpoints-{flags.model}", "every_epochs": options["save_freq"]}
            notes.append("checkpoints are written whether or not the model has improved, and a new run resumes them")
        else:
            raise ValueError(f"--lr_schedulers must list schedulers of PyDTNN; got {name!r}.")


def translate(argv: Sequence[str]) -> str:
    """Return the configuration as TOML. Raise ValueError if it is invalid."""
    flags, rest = parse_flags(argv)
    notes = [f"not translated: {' '.join(rest)}"] if rest else []
    workers = flags.mpi_processes if flags.parallel == "data" else 1
    data = {"train": flags.dataset_train_path, "features": ["pixels"], "label": "label", **DATASETS[flags.dataset]}
    data["test"] = flags.dataset_test_path
    data |= {"valid": data["test"]} if flags.test_as_validation else {"valid_fraction": flags.validation_split}
    family = re.sub("_(cifar10|imagenet)$", "", flags.model)
    if flags.model not in MODELS:
        notes.append(f"the zoo's {family} may differ in details from PyDTNN's {flags.model}")
    training = {
        "epochs": flags.num_epochs,
        "batch_size": flags.batch_size * workers,  # PyDTNN's is per process
        "workers": workers,
        "scale_lr": flags.learning_rate_scaling and flags.optimizer == "sgd",
        "steps_per_epoch": flags.steps_per_epoch,
        "dtype": flags.dtype,
        "augment": [{"name": "flip", "rate": flags.flip_images_prob}] if flags.flip_images else [],
    }
    tables: dict[str, Any] = {
        "data": {key: value for key, value in data.items() if value},
        "model": MODELS.get(flags.model, {"name": ZOO_NAMES.get(family, family)}),
        "optimizer": translate_optimizer(flags, notes),
        "training": {key: value for key, value in training.items() if value},
        "strategy": {"name": "allreduce"} | ({} if flags.non_blocking_mpi else {"bucket_mb": 0}),
        "output": {"history": flags.history_file + ".csv"} if flags.history_file else {},
    }
    add_schedulers(flags, tables, notes)
    config.from_dict(tables, "the translated flags")
    lines = [f"# {' '.join(note.split())}" for note in notes]
    for section, table in tables.items():
        lines += ["", f"[{section}]", *(f"{key} = {format_value(value)}" for key, value in table.items())]
    return "\n".join(lines)


def format_value(value: Any) -> str:
    """Format a value as TOML."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {format_value(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(format_value, value)) + "]"
    return json.dumps(value, ensure_ascii=False)


if __name__ == "__main__":
    try:
        print(translate(sys.argv[1:]))
    except ValueError as error:
        sys.exit(str(error))
