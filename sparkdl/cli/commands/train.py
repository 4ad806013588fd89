"""Train a model, evaluate it on the test set if there is one, and save it.

  sparkdl train --data train.csv --label income --output model
  sparkdl train --data pictures/ --output model
  sparkdl train --data sales.csv --series store --time day --label sales --horizon 28 --output model
  sparkdl train --data events.csv --user customer --item product --time day --output model
  sparkdl train --data payments.csv --task anomaly --contamination 0.01 --output model
  sparkdl train config.toml --set training.epochs=20

Without a configuration file, every column except the label is a feature. A folder of images or text files has one
subfolder per class, or masks beside its images, and may be divided into splits.
"""

from __future__ import annotations

import argparse
import copy
import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, get_args

from sparkdl._base.devices import Device
from sparkdl._base.logs import question
from sparkdl._base.text import match_name
from sparkdl.cli import job
from sparkdl.cli._driver_files import prepare_to_run_without_spark
from sparkdl.cli._engine import needs_spark_to_train
from sparkdl.cli._histories import add_history_options, convert_history_options
from sparkdl.cli._image_columns import apply_layout, label_by_subfolder, warn_unless_shipped
from sparkdl.cli._output_files import list_inputs
from sparkdl.cli._tracking import finish_logging, has_unlogged_model
from sparkdl.cli.autoconfig import add_data_options, needs_label, open_training_data, select_columns
from sparkdl.cli.command import INTERRUPT_CODE, add_config_options, add_master_option, create_parser, start_session
from sparkdl.cli.saving import check_output_paths
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.text.encoders import declare_model_columns
from sparkdl.compiled.background import compile_in_background
from sparkdl.config import Config, load
from sparkdl.config.choices import NETWORKS, names_pretrained_model
from sparkdl.config.load import apply_override
from sparkdl.data.spec import DataSpec, add_guesses
from sparkdl.fitting.arguments.base_models import identify_base_model, use_stored_base
from sparkdl.fitting.arguments.stored import restore_config
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.inference import infer_config
from sparkdl.guesses.parents import follow_parent, read_stored_info
from sparkdl.guesses.selection import SPLIT_KEYS, Selection
from sparkdl.nn.codec import LOSSES
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS
from sparkdl.read.io.arrow import is_spark_image_type
from sparkdl.read.io.image_files import LABEL
from sparkdl.read.source.base import Source
from sparkdl.tasks.registry import choose_task, takes_values
from sparkdl.train.config import Effort
from sparkdl.train.interrupt import INTERRUPTED

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

log = logging.getLogger(__name__)

CONFIG_KEYS = {"data": "data.train", "test": "data.test", "label": "data.label", "output": "output.model"}


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl train`, translating shorthand flags into `--set` overrides."""
    parser = create_parser(__doc__, prog="sparkdl train")
    parser.add_argument("conf", nargs="?", help="TOML configuration file")
    add_data_options(parser, required=False)
    parser.add_argument("--output", metavar="FOLDER", help="folder to save the model in")
    parser.add_argument(
        "--effort", choices=get_args(Effort), help="on a small table: 1 network, 5, or 12 selected ones"
    )
    parser.add_argument("--device", choices=get_args(Device), help="train on GPUs (cuda), or only if that pays (auto)")
    parser.add_argument("--overwrite", action="store_true", help="replace an existing model, metrics and history")
    parser.add_argument("--profile", action="store_true", help="print the time spent per phase and layer")
    parser.add_argument("--contamination", type=float, metavar="SHARE", help="share of rows that --task anomaly flags")
    add_history_options(parser)
    add_config_options(parser)
    add_master_option(parser)
    args = parser.parse_args(argv)
    args.histories = convert_history_options(parser, args)
    if args.histories:
        args.label = None
    elif args.conf is None:
        label_by_subfolder(args)
    has_label = args.histories or not needs_label(args) or getattr(args, "may_be_folder", False)
    required = ("data", "output") if has_label else ("data", "label", "output")
    if args.conf is None and (missing := [name for name in required if not getattr(args, name)]):
        parser.error(f"pass a configuration file, or all of --data, --label and --output (--{missing[0]} is missing)")
    if args.conf is not None and (args.features or args.exclude or args.task):
        parser.error("--features, --exclude and --task cannot be combined with a configuration file; use --set")
    values = {key: getattr(args, name) for name, key in CONFIG_KEYS.items()}
    values |= {"data.format": args.format, "output.overwrite": args.overwrite, "training.profile": args.profile}
    values |= {"model.contamination": args.contamination, "training.effort": args.effort}
    values |= {"training.device": args.device}
    values = {key: value for key, value in values.items() if value}
    values |= args.histories
    values |= {f"data.options.{key}": value for key, value in args.option.items()}
    args.set = [*_format_overrides(values), *args.set]
    return args


def run(args: argparse.Namespace) -> int:
    """Train and print the network summary, the final metrics and the output paths."""
    if args.conf or args.histories:
        config = _declare_columns(load(args.conf, args.set, args.allow_code))
        inferred = None
    else:
        config, inferred = _infer_config_from_data(args)
    if args.verbose:
        print(job.format_config(config))
    config, spark = _start_spark_if_needed(config, args.master)
    if finish_logging(config):
        return 0
    check_output_paths(config.output, checkpoints=config.checkpoint.folder, inputs=list_inputs(config, args.conf))
    outcome = job.train(
        config,
        spark,
        on_start=lambda task: print(job.format_layer_summary(task, args.verbose), flush=True),
        inferred=inferred,
    )
    if outcome.model.profile is not None:
        print(outcome.model.profile.format_report())
    print(outcome.report())
    return INTERRUPT_CODE if outcome.model.stop_reason == INTERRUPTED else 0


def _declare_columns(config: Config) -> Config:
    """Declare the column kinds of a pretrained model's features, so that the readers know which columns hold images."""
    if not names_pretrained_model(config.model.name):
        return config
    config = use_stored_base(config)
    spec = declare_model_columns(config.data.spec, config.model.name or "", config.model.args)
    return _replace_section(config, "data", replace(config.data, spec=spec))


def _replace_section(config: Config, name: str, section: Any) -> Config:
    changed = copy.copy(config)  # unlike `replace`, this keeps the record of which keys the user has set
    object.__setattr__(changed, name, section)
    return changed


def _start_spark_if_needed(config: Config, master: str | None) -> tuple[Config, SparkSession | None]:
    """Return the configuration to run, and the session to train on or None."""
    if needs_spark_to_train(config, master):
        if (master or "local").startswith("local"):
            compile_in_background()
        return config, start_session("sparkdl train", master)
    return prepare_to_run_without_spark(config, "sparkdl train"), None


def _format_overrides(values: Mapping[str, Any]) -> list[str]:
    return [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in values.items()]


def _load_draft(args: argparse.Namespace) -> Config:
    """Load a provisional configuration from the overrides that do not depend on the features."""
    data_keys = ("train", "label", "format", "options", "weight", "valid")
    prefixes = ("training.", "output.", "checkpoint.", *(f"data.{key}" for key in data_keys))
    data = {"features": [""], "task": args.task, "label": needs_label(args) and LABEL}
    overrides = [override for override in args.set if override.startswith(prefixes)]
    return load(None, overrides, defaults={"data": {key: value for key, value in data.items() if value}})


def _describe_overrides(args: argparse.Namespace, table: Mapping[str, Any], draft: Config) -> Selection:
    """Return the `Selection` from the options and the overrides in `table`."""
    keys = table.get("data", {})
    model = table.get("model", {})
    given = select_columns(args, draft.data).add_options(keys)
    network = match_name(str(model.get("name", "")), NETWORKS) or None
    given = given._replace(network=identify_base_model(network, model.get("weights")))
    if "function" in model or takes_values(LOSSES.get(match_name(str(table.get("loss", {}).get("name")), LOSSES))):
        given = given._replace(reads_label_lists=True)
    if isinstance(keys.get("features"), list) and (given.takes_images or given.network in SEQUENCE_NETWORKS):
        given = given._replace(features=keys["features"])
    return given


def _infer_config_from_data(args: argparse.Namespace) -> tuple[Config, InferredConfig]:
    """Build the configuration that `sparkdl init` would write, with the `--set` overrides applied."""
    table: dict[str, Any] = {}
    for override in args.set:
        apply_override(table, override, {}, "")
    keys = table.get("data", {})
    draft, spark = _start_spark_if_needed(_load_draft(args), args.master)
    if not has_unlogged_model(draft):
        check_output_paths(draft.output)
    if implied := apply_layout(args, spark):
        if not keys.keys().isdisjoint(SPLIT_KEYS) and implied.pop("valid", None):
            question(log, "the folder's validation split is not used, because --set names other validation rows")
        chosen = {f"data.{key}": value for key, value in implied.items() if key == "train" or key not in keys}
        args.set = [*args.set, *_format_overrides(chosen)]
        draft = _load_draft(args)
    given = _describe_overrides(args, table, draft)
    inferred = restore_config(draft.checkpoint, draft.data, given)
    source = open_training_data(spark, draft.data, given._replace(task=inferred.task) if inferred else given)
    if inferred is None:
        infer = partial(infer_config, source, draft.data)
        parent = read_stored_info(table.get("model", {}).get("weights") or None)
        inferred = infer(given) if parent is None else follow_parent(parent, draft.data, given, infer)
    defaults = replace(inferred, ambiguous=()).to_dict()  # only the fit knows whether this guess applies
    if "task" in keys:
        defaults.pop("loss", None)  # the task selects its own
    config = _declare_columns(load(None, args.set, args.allow_code, defaults=defaults))
    if config.model.function and "loss" in defaults and "loss" not in table:
        config = _replace_section(config, "loss", inferred.fallback_loss or config.loss)
    spec = config.data.spec
    task = choose_task(spec, config.loss)
    goal = f"{task.family} of {spec.label!r}" if task.needs_label else task.name
    print(f"task: {goal} from {len(spec.features)} feature column(s)", flush=True)
    for name, kind in select_pretrained(spec.columns).items():
        if inferred.features.get(name, {}).get("kind") in ("image", "audio"):
            files = "images" if kind.modality == "image" else "recordings"
            print(f"column {name!r} is read as {files}, with the encoder {kind.encoder}", flush=True)
            warn_unless_shipped(name, kind.encoder, kind.revision)
    if task.has_tags and isinstance(spec.label, str) and inferred.multilabel:
        print("each label is read as a list of tags; for strings, --task classification makes each one a class")
    print(inferred.format_overrides(is_folder=bool(implied)), flush=True)
    if spark is not None and _holds_undeclared_files(spec, source, inferred):
        # Spark opens the data before the fit has chosen an encoding, and resolves the files only of an image column.
        config = replace(config, data=replace(config.data, spec=add_guesses(spec, image="encoded")))
    return config, replace(inferred, ambiguous=()) if "ambiguous" in keys else inferred


def _holds_undeclared_files(spec: DataSpec, source: Source, inferred: InferredConfig) -> bool:
    """Return whether the only feature holds or names image files, and has neither an encoder nor `data.image`."""
    name, *others = spec.features
    if others or spec.columns or spec.image != "none" or inferred.features.get(name, {}).get("kind") != "image":
        return False
    is_decoded = any(is_spark_image_type(field.type) for field in source.get_fields([name]))
    return not is_decoded and len(spec.shape or (0, 0, 0)) == 3
