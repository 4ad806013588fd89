"""The `fit` function: open the data, guess the omitted arguments, write the shards, plan, and train."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sparkdl._base.devices import Device
from sparkdl._base.fields import check_choice
from sparkdl._base.hints import explain_unsupported_keywords
from sparkdl._base.logs import inform
from sparkdl._base.stopping import StopRequest
from sparkdl._base.typing import Label
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master
from sparkdl.backends import Backend
from sparkdl.backends.spark.gpus import check_gpu_settings
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.config.choices import ModelConfig
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.base_models import bind_weights, find_loaded_module, identify_base_model
from sparkdl.fitting.arguments.keywords import ARGUMENT_HINTS, keep_recipe, merge_learning_rate, merge_training
from sparkdl.fitting.arguments.presets import Preset
from sparkdl.fitting.arguments.request import resolve_arguments, to_checkpoint_plan
from sparkdl.fitting.arguments.settings import (
    Build,
    FitSettings,
    LossArgument,
    resolve_callbacks,
    resolve_training_options,
)
from sparkdl.fitting.arguments.short_form import Call, GivenArguments, complete_call
from sparkdl.fitting.arguments.torch.optimizers import TorchOptimizer, TorchScheduler, convert_torch_optimization
from sparkdl.fitting.plan.kernels import is_small_fit
from sparkdl.fitting.plan.patterns import require_matching_patterns
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.fitting.plan.training_plan import plan_training
from sparkdl.fitting.run.display import FitProgressDisplay, title_network
from sparkdl.fitting.run.execution import Outcome, train
from sparkdl.fitting.run.finishing import awaits_refit
from sparkdl.fitting.run.recording import record_call
from sparkdl.fitting.run.refit import refit_on_all_rows
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.nn import Layer
from sparkdl.optim import Optimizer, Schedule
from sparkdl.read.io.warnings import warn_once
from sparkdl.read.source.array_pairs import accept_separate_labels
from sparkdl.read.source.opening import open_source
from sparkdl.strategies import Strategy
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import name_fit
from sparkdl.train import FitSpec, Metric, TrainState
from sparkdl.train.callbacks.base import Callback, Callbacks
from sparkdl.train.config import Effort, Training
from sparkdl.train.interrupt import INTERRUPTED, OnInterrupt, propagate_stop, warn_of_earlier_result
from sparkdl.train.step.allocator import release_freed_memory

if TYPE_CHECKING:
    import pyarrow as pa

    from sparkdl.api.inference.inputs import Dataset
    from sparkdl.nn.onnx import ImportedNetwork


log = logging.getLogger(__name__)

NetworkDescription = str | os.PathLike[str] | Mapping[str, Any] | ModelConfig


@explain_unsupported_keywords(ARGUMENT_HINTS)
@accept_separate_labels
@warn_once()
def fit(
    data: Dataset,
    net: Layer | list[Layer] | Build | NetworkDescription | Preset | ImportedNetwork | None = None,
    spec: DataSpec | HistorySpec | Mapping[str, Any] | None = None,
    *,
    label: str | Sequence[str] | None = None,
    features: str | Sequence[str] | None = None,
    exclude: str | Sequence[str] = (),
    task: str | Mapping[str, str] | None = None,
    epochs: int | None = None,
    batch_size: int | None = None,
    lr: float | None = None,
    valid: Dataset | None = None,
    classes: Sequence[Label] | None = None,
    loss: LossArgument = None,
    optimizer: Optimizer | TorchOptimizer | str | Mapping[str, Any] | None = None,
    schedule: Schedule | TorchScheduler | str | Mapping[str, Any] | None = None,
    training: Training | Mapping[str, Any] | None = None,
    strategy: Strategy | str | Mapping[str, Any] | None = None,
    metrics: Sequence[Metric | str | Mapping[str, Any] | Callable[..., Any]] = (),
    callbacks: Sequence[Callback] | Callback = (),
    checkpoints: CheckpointPlan | Mapping[str, Any] | str | os.PathLike[str] | None = None,
    weights: TrainedModel | str | os.PathLike[str] | None = None,
    freeze: Sequence[str] = (),
    workers: int = 0,
    backend: Master | Backend = "threads",
    scale_lr: bool = False,
    on_start: Callable[[FitSpec], None] | None = None,
    on_interrupt: OnInterrupt = "raise",
    effort: Effort | None = None,
    device: Device | None = None,
) -> TrainedModel:
    """Train a neural network on a Spark DataFrame or an RDD, or on local data without Spark.

    The label is enough: `fit(df, label="churn")` infers the features, the task and the network, as `sparkdl train
    --data` does, and reports them. Wherever an argument is an object, a name in any letter case or a dict with the keys
    of the configuration file works too, as in `loss="mse"` or `training={"seed": 5}`.

    The default optimizer, schedule, epochs and batch size depend on the network and the data, and `model.settings`
    lists them. A network of the zoo, such as "mlp", gets Muon, a decaying rate and 10 to 20 epochs. "tabular" and
    pretrained models have their own defaults. Your own layers and PyTorch modules get Adam at a constant rate for 10
    epochs with batches of 32. So does a network of the zoo if you pass an optimizer or a schedule without
    `training={"recipe": True}`. Above 100,000 rows, the batch size grows with the data. See docs/defaults.md.

    Args:
        data: A Spark or pandas-on-Spark DataFrame, or an RDD of Rows, LabeledPoints or pairs of a vector and a label.
            A path, a pandas DataFrame, or any frame that exports an Arrow stream, as those of PyArrow, Polars and
            DuckDB do, trains without Spark. So does a pair of NumPy arrays `(x, y)`, or a folder of images or
            text files, whose splits become the validation and test rows.
        net: A layer that outputs logits or regression values, a list of layers, a function `(input_shape, outputs) ->
            Layer`, or a network from `nn.zoo`, such as `{"name": "mlp", "hidden": [64]}`. The "tabular" preset also
            chooses every hyperparameter that is not given, and bags five networks on a small table. A `torch.nn.Module`
            trains from its current weights, with the feature columns as the arguments of `forward`; it is not modified.
            So does the result of `nn.onnx.from_onnx`. "anomaly" and "autoencoder" train without a label. The
            Hugging Face name or the folder of a pretrained model is fine-tuned on texts, pairs of texts, lists of words
            or photos, and a language model on prompts with answers or on chats. Defaults to a network that suits the
            features.
        spec: The feature and label columns, and their preprocessing. The network "forecaster" takes a `TimeSeries`,
            and "recommender" takes `Interactions`. With `label`, a dict sets further options of `DataSpec`, such as
            `{"valid_fraction": 0.2}`.
        label: The column or columns to predict.
        features: The feature columns. Defaults to all other usable columns.
        exclude: Columns to leave out, such as ids.
        task: "classification", "regression" or another task of `DataSpec`. Defaults to the one that `loss` or else the
            values of `label` imply. A dict gives each of several labels its own task.
        epochs: Short for `training={"epochs": ...}`.
        batch_size: Short for `training={"batch_size": ...}`. It counts the rows of all workers.
        lr: Short for `optimizer={"lr": ...}`.
        valid: A separate validation set of the same type as `data`.
        classes: Class labels in index order. Use this if some classes may be absent from the data.
        loss: Defaults to softmax cross-entropy, or to mean squared error for regression. It may also be a NumPy
            function of the outputs and the targets, a PyTorch loss, or a list with one loss per output of a module.
        optimizer: The optimizer, or a dict without a name, such as `{"lr": 0.01}`, that modifies the default one. A
            module also takes `torch.optim` SGD, Adam, AdamW, NAdam, Adagrad, Adadelta or RMSprop, and trains only that
            optimizer's parameters.
        schedule: Learning rate schedule. A PyTorch scheduler steps after each update, unless it is passed as
            `{"scheduler": scheduler, "interval": "epoch"}`. If a scheduler appears to be designed for one step per
            epoch, the interval must be given.
        training: Epochs, batch size and other hyperparameters. The fit chooses those that you omit.
        strategy: How training is distributed. Defaults to `Auto`.
        metrics: Metrics to report, such as `("auc", "f1")`. Defaults to accuracy, or to MSE and MAE for regression.
            A function `f(y_true, y_pred)` is called after each epoch with all validation rows, or with all training
            rows if there are none. A classifier passes labels, or probabilities if the name of the second parameter
            contains "prob" or "score". For two classes, these are the probabilities (N,) of `pos_label` or else of the
            greater label. For more classes, they are (N, K), sorted by label. Tags are a matrix of 0 and 1, and each
            pixel or word is a row. Rows of weight 0 are left out, and a parameter `sample_weight` receives the other
            weights. If the function returns one value per row, the values are averaged. It is skipped with a warning
            above 2 million rows, or above 6 million numbers in the true values, predictions and weights together.
        callbacks: Callbacks, which run on the driver.
        checkpoints: A checkpoint folder or a `CheckpointPlan`. Repeating the call resumes from that folder.
        weights: A model to fine-tune, or its folder. Its classes and feature scaling are kept, and the output layer
            grows for new labels. It also supplies an omitted `net` or `spec`. A .safetensors file, or a state dict in
            a .pt or .pth file, supplies only the weights.
        freeze: Name patterns of parameters that are not trained.
        workers: Number of concurrent training tasks. 0 uses as many of the available task slots as shorten the fit.
        backend: Where workers run without Spark: "threads", "processes" or a `Backend`.
        scale_lr: Whether to multiply the learning rate by the number of workers, or of virtual workers if those are set
            (Goyal et al. 2017).
        on_start: Called with the description of the fit after the data is read and before the first step.
        on_interrupt: What follows the final checkpoint after Ctrl-C, SIGTERM or the cancellation of the fit's Spark
            jobs. "raise" propagates the signal or raises `Cancelled`, and "return" returns the partially trained model.
        effort: For "tabular" on a small table: "fast" trains one network, "default" five, and "best" selects an
            ensemble of 12 by cross-validation. It sets `training.effort`.
        device: "cuda" trains on the GPUs that Spark assigns or the host has, "cpu" with NumPy, and "auto" on GPUs if
            the fit is large enough. It sets `training.device`. See docs/gpus.md.

    Returns:
        The trained model. Its `verdict` compares it with a baseline that ignores the features, and its `settings`
            list each hyperparameter with its source.

    Raises:
        ConfigError: If the arguments are incompatible with each other, the data or an existing checkpoint.
        DataError: If the data cannot be used for training.
        TrainingError: If training fails.
        Cancelled: If the Spark jobs were cancelled. It is a `TrainingError` with a `result` like `Interrupted`.
        Interrupted: After Ctrl-C. Its `result` and `get_partial_result()` give the partially trained model.

    Example:
        >>> import pyarrow as pa
        >>> import sparkdl
        >>> rows = pa.table({"x": [-2.0, -1.0, 1.0, 2.0], "y": ["low", "low", "high", "high"]})
        >>> model = sparkdl.fit(rows, "mlp", label="y", epochs=2)
        >>> model.classes, model.predict(rows).shape
        (('high', 'low'), (4, 2))
    """
    check_choice("fit", "on_interrupt", on_interrupt, ("raise", "return"))
    if isinstance(valid, float):
        raise ConfigError(f'valid must be a validation set; got {valid}. Write spec={{"valid_fraction": {valid}}}.')
    training = merge_training(training, epochs=epochs, batch_size=batch_size)
    training = resolve_training_options(training, device=device)
    optimizer = merge_learning_rate(optimizer, lr)

    source = open_source(data)
    check_gpu_settings(source.spark, training.device)
    source, weights = bind_weights(source, weights, label, features)

    net = identify_base_model(net, weights)
    columns = {"label": label, "features": features, "task": task}
    passed = GivenArguments(net, spec, columns, exclude, loss, classes, weights, to_checkpoint_plan(checkpoints))
    call = complete_call(source, valid, passed)

    training = keep_recipe(training, optimizer, weights) if call.keeps_recipe else training
    given = {"optimizer": optimizer, "schedule": schedule, "training": training, "freeze": freeze}
    converted = convert_torch_optimization(call.net, given)
    rules = converted["optimizer"], converted["schedule"], resolve_training_options(converted["training"], effort)
    return run_fit(
        call,
        FitSettings(call.net, call.loss, *rules, metrics, resolve_callbacks(callbacks), scale_lr),
        on_start=on_start,
        on_interrupt=on_interrupt,
        loaded_module=find_loaded_module(weights, loss, optimizer) if net is None else None,
        classes=classes,
        strategy=strategy,
        checkpoints=checkpoints,
        weights=weights,
        freeze=converted["freeze"],
        workers=workers,
        backend=backend,
    )


def run_fit(
    call: Call,
    settings: FitSettings,
    *,
    on_start: Callable[[FitSpec], None] | None,
    on_interrupt: OnInterrupt,
    loaded_module: Any = None,
    value_counts: Mapping[str, pa.Table] | None = None,
    **options: Any,
) -> TrainedModel:
    """Write the shards, plan and train, after the omitted arguments of `fit` have been inferred.

    `options` are passed to `resolve_arguments`. The model's metrics on the test rows of `call` are shown at the end.
    The model keeps `loaded_module` for `to_torch`. See `FitRequest` for `value_counts`.
    """
    spec = call.spec
    source = open_source(call.data, spec)
    check_gpu_settings(source.spark, settings.training.device)
    valid = None if call.valid is None else open_source(call.valid, spec)
    options["knows_task"] = call.inferred is not None
    network = title_network(settings.net)
    display = FitProgressDisplay(settings.callbacks, settings.training, name_fit(spec), network, call.choices)

    def announce(fit_spec: FitSpec, run: TrainState) -> None:
        # This fit made the import, and `run` has the weights now. A second stage starts from them again.
        if request.module is not None and not awaits_refit(fit_spec.info):
            request.module.release_initial_values()
            release_freed_memory()
        display.collector.record_fit_metadata(fit_spec, run.settings)
        if on_start is not None:
            on_start(fit_spec)

    with warn_of_earlier_result(), source.supervise() as stop:
        shown = replace(settings, callbacks=display.callbacks)
        request = resolve_arguments(source, spec, shown, valid=valid, **options)
        request = replace(request, inferred=call.inferred, value_counts=value_counts)
        request = replace(request, decisions=[*call.decisions, *request.decisions])
        with Outcome(stop) as outcome, display, warn_once(), ExitStack() as kernels:
            Callbacks(display.callbacks).start_phase("reading the data")
            with read_data(request) as dataset:
                plan = plan_training(request, dataset)
                kernels.enter_context(use_numpy_if(is_small_fit(plan, dataset.start.checkpoint)))
                plan = replace(plan, arguments=record_call(spec, settings, request, plan, dataset.start))
                log.info("%s", plan)
                display.show_plan(plan, request.recipe, dataset)
                if dataset.start.checkpoint is None:  # which must resume with the patterns that it has
                    require_matching_patterns(request.settings.optimizer, plan.fit_spec.model.layout)
                stop.raise_if_aborted()
                train(plan, dataset, outcome, announce)
            refit_on_all_rows(request, plan, outcome)
            display.show_outcome(outcome.model)
            if call.test is not None and outcome.model.stop_reason != INTERRUPTED:
                display.show_test(outcome.model, call.test)
            outcome.model = replace(
                outcome.model, record=display.collector.to_json_or_none(), _loaded_module=loaded_module
            )
    _warn_untrained_and_propagate_stop(outcome.model, outcome.run, request.checkpoints, stop, on_interrupt)
    return outcome.model


def _warn_untrained_and_propagate_stop(
    model: TrainedModel,
    run: TrainState,
    checkpoints: CheckpointPlan | None,
    stop: StopRequest,
    on_interrupt: OnInterrupt,
) -> None:
    """Warn if nothing was trained, and raise if the fit was interrupted, was cancelled or has lost Spark."""
    is_complete = model.stop_reason != INTERRUPTED
    if not model.updates and is_complete:
        inform(log, "nothing was trained: %s", model.stop_reason or f"all {run.epoch} epochs were already complete")
    hint = f"; repeat the call to resume from the checkpoint in {checkpoints.folder}" if checkpoints else ""
    propagate_stop(stop, on_interrupt, f"training was interrupted after {run.step:,} updates{hint}", model, is_complete)
