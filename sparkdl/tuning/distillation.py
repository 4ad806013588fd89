"""Knowledge distillation: train a small model to imitate a large model or an ensemble."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._compat import resolve_renamed_argument
from sparkdl._text import format_table
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master, supervise
from sparkdl.api.training._bags import warn_of_seen_validation_rows
from sparkdl.api.training._dataset import read_data
from sparkdl.api.training._memory import check_training_memory
from sparkdl.api.training._plan import plan_training
from sparkdl.api.training._request import resolve_arguments
from sparkdl.api.training._verdict import add_verdict
from sparkdl.api.training.fit import train_on_shards
from sparkdl.api.training.presets import TabularModelPreset
from sparkdl.api.training.quantiles import _evaluate_on_validation_rows
from sparkdl.api.training.settings import Build, FitSettings, resolve_component
from sparkdl.config import convert_argument_to_config
from sparkdl.data import DataInfo, DataSpec
from sparkdl.nn import Layer, unwrap_loss
from sparkdl.strategies import Auto, Strategy, check_compatibility
from sparkdl.tasks._registry import reject_denoising_task
from sparkdl.train import Training
from sparkdl.train.interrupt import defer_interrupt, propagate_stop
from sparkdl.train.step.distillation import Teacher
from sparkdl.tuning.shard_cache import TrainingData

__all__ = ["DistillationResult", "distill"]


@dataclass(frozen=True)
class DistillationResult:
    """The result of `distill`. It prints as a comparison of teacher and student.

    Args:
        model: The trained student, with its `verdict`.
        teacher: The teacher's validation metrics.
        student: The student's validation metrics.
        parameters: The parameter counts of the teacher and the student.
    """

    model: TrainedModel
    teacher: Mapping[str, Any]
    student: Mapping[str, Any]
    parameters: tuple[int, int]

    def __repr__(self) -> str:
        names = [name for name, value in self.teacher.items() if isinstance(value, float) and name in self.student]
        rows = [(name, f"{self.teacher[name]:.4f}", f"{self.student[name]:.4f}") for name in names]
        return format_table([("", "teacher", "student"), *rows, ("parameters", *(f"{n:,}" for n in self.parameters))])


def distill(
    teacher: TrainedModel,
    data: TrainingData,
    net: Layer | Build | str | TabularModelPreset,
    *,
    temperature: float = 2.0,
    soft: float = 0.9,
    valid: TrainingData | None = None,
    training: Training | Mapping[str, Any] | None = None,
    strategy: Strategy | str | Mapping[str, Any] | None = None,
    workers: int = 0,
    backend: Master = "threads",
    **settings: Any,
) -> DistillationResult:
    """Train a student network on a teacher's predictions and the true labels (Hinton et al. 2015).

    Args:
        teacher: The trained model to imitate. Its preprocessing and validation split are reused.
        data: Training data, in any form that `fit` accepts.
        net: The student network, as in `fit`.
        temperature: Softmax temperature. Higher values give softer targets.
        soft: Weight of the teacher's predictions in the loss. The labels get `1 - soft`.
        valid: Separate validation data.
        training: Training hyperparameters.
        strategy: The distributed training strategy.
        workers: Number of workers. 0 chooses automatically.
        backend: For data that is not a Spark DataFrame, whether to run on "threads" or on local "processes".
        **settings: Further arguments of `fit`: loss, optimizer, schedule, metrics, callbacks and scale_lr.

    Returns:
        The student, with the validation metrics and sizes of both models.

    Raises:
        ConfigError: If a setting is invalid or the strategy does not support distillation.
        DataError: If the data does not have the teacher's columns.
        Cancelled: If the Spark jobs were cancelled. Its `result` holds the student so far.
        Interrupted: On Ctrl-C. Its `result` holds the student so far.
    """
    backend = resolve_renamed_argument(distill, settings, "backend", backend)
    info = teacher.data
    loss = teacher.model.loss
    training = replace(convert_argument_to_config(Training, training, "training") or Training(), dtype=info.spec.dtype)
    settings = {"loss": unwrap_loss(loss)} | settings
    fit_settings = FitSettings(net, training=training, **settings)
    for name in (teacher._task.name, fit_settings._network_name):
        reject_denoising_task(name, "distill")
    requested = resolve_component("strategy", strategy) or Auto()
    check_compatibility(
        requested, training, optimizer=fit_settings.resolved_components.optimizer, net=net, distillation=True
    )
    spec = _build_student_data_spec(info, valid is not None)._restrict_labels(unwrap_loss(loss))
    request = resolve_arguments(
        data, spec, fit_settings, valid=valid, strategy=requested, workers=workers, backend=backend
    )
    with supervise(data) as stop, read_data(request, info) as dataset:
        plan = plan_training(request, dataset, Teacher(teacher.model, teacher.params, temperature, soft))
        task = dataset.regroup(plan.placement, plan.task)
        shards = dataset.shards
        executor = dataset.backend
        check_training_memory(task, plan.strategy, shards, executor, callbacks=plan.callbacks)
        task, run, _ = dataset.start.initialize_training_state(task, executor, None)
        model = train_on_shards(task, run, plan.strategy, shards, executor, plan.callbacks)
        with defer_interrupt():
            model = add_verdict(model, task, plan.callbacks, shards, executor)
        if teacher.verdict is not None and teacher.verdict.bags > 1:
            model = warn_of_seen_validation_rows(model, info)
        metrics = [
            _evaluate_on_validation_rows(trained, task.metrics.metrics, task, shards, executor)
            for trained in (teacher, model)
            if not stop.is_set
        ]
    propagate_stop(stop, "raise", f"distillation was interrupted after {run.step:,} updates", model, is_complete=False)
    sizes = teacher.model.layout.size, model.model.layout.size
    return DistillationResult(model, metrics[0], metrics[1], sizes)


def _build_student_data_spec(info: DataInfo, has_validation_data: bool) -> DataSpec:
    """Build a DataSpec that reproduces the teacher's preprocessing and validation split."""
    old = info.spec
    spec = replace(info.evaluation_spec, key=old.key, text=old.text, standardize_target=old.standardize_target)
    return (
        spec if has_validation_data else replace(spec, valid_fraction=old.valid_fraction, valid_column=old.valid_column)
    )
