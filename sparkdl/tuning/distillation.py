"""Knowledge distillation: train a small model to imitate a large model or an ensemble."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._base.text import format_table
from sparkdl.api.inference.open_columns import bind_columns
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master
from sparkdl.data import DataInfo, Text
from sparkdl.data.spark.snapshots import cache_rows
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.arguments.presets import Preset
from sparkdl.fitting.arguments.request import FitRequest, resolve_arguments
from sparkdl.fitting.arguments.settings import Build, FitSettings, resolve_training_options
from sparkdl.fitting.plan.training_plan import FitPlan, plan_training
from sparkdl.fitting.recipes.selection import require_support
from sparkdl.fitting.run.execution import Outcome, regroup, train
from sparkdl.fitting.run.parents import Parent, declare_seen, isolate_first_network
from sparkdl.fitting.run.quantiles import evaluate_on_validation_rows
from sparkdl.fitting.shards.dataset import Dataset, read_data
from sparkdl.nn import Layer
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.read.source.opening import open_source
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.tasks.registry import choose_task
from sparkdl.train.config import Training
from sparkdl.train.interrupt import propagate_stop
from sparkdl.train.step.distillation import Teacher
from sparkdl.tuning._teacher_labels import WEIGHT, add_predictions, lacks_labels, open_rows, soften_labels
from sparkdl.tuning.shard_cache import TrainingData


@dataclass(frozen=True)
class DistillationResult:
    """The result of `distill`. It prints as a comparison of teacher and student.

    Args:
        model: The trained student, with its `verdict`.
        teacher: The teacher's validation metrics. Without `valid`, those of a bagged teacher's first network. Empty if
            the teacher has labeled the validation rows or may have trained on them.
        student: The student's validation metrics. They are training scores, as its verdict says, if the teacher has
            labeled the validation rows or may have trained on them.
        parameters: The parameter counts of the teacher and the student.
    """

    model: TrainedModel
    teacher: Mapping[str, Any]
    student: Mapping[str, Any]
    parameters: tuple[int, int]

    def __repr__(self) -> str:
        scores = self.teacher, self.student
        names = [name for name, value in self.student.items() if isinstance(value, float)]
        rows = [(name, *(f"{each[name]:.4f}" if name in each else "" for each in scores)) for name in names]
        if names and self.model.verdict and self.model.verdict.split == "train":
            rows.append(("validation", "", "depends on the teacher"))
        return format_table([("", "teacher", "student"), *rows, ("parameters", *(f"{n:,}" for n in self.parameters))])


def distill(
    teacher: TrainedModel,
    data: TrainingData,
    net: Layer | Build | str | Preset,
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

    The student of a fine-tuned text encoder reads hashed n-grams instead. It validates only on `valid`, and learns the
    teacher's probabilities at temperature 1.

    Args:
        teacher: The trained model to imitate. Its preprocessing and validation split are reused.
        data: Training data, in any form that `fit` accepts. Rows without a label get the teacher's prediction.
        net: The student network, as in `fit`.
        temperature: Softmax temperature. Higher values give softer targets.
        soft: Weight of the teacher's predictions in the loss. The labels get `1 - soft`.
        valid: Separate validation data.
        training: Training hyperparameters.
        strategy: The distributed training strategy.
        workers: Number of workers. 0 chooses automatically.
        backend: For data that is not a Spark DataFrame, whether to run on "threads" or on local "processes".
        **settings: Further arguments of `fit`: loss, optimizer, schedule, metrics, callbacks, scale_lr and device.

    Returns:
        The student, with the validation metrics and sizes of both models.

    Raises:
        ConfigError: If a setting is invalid or the strategy does not support distillation.
        DataError: If the data does not have the teacher's columns.
        Cancelled: If the Spark jobs were cancelled. Its `result` holds the student so far.
        Interrupted: On Ctrl-C. Its `result` holds the student so far.
    """
    _check_teacher(teacher)
    teacher, data = bind_columns(teacher, data)
    mentor = Teacher(teacher.model, teacher.params, temperature, soft)
    loss = unwrap_loss(teacher.model.loss)
    training = resolve_training_options(training, settings.pop("effort", None), settings.pop("device", None))
    training = replace(training, dtype=teacher.data.spec.dtype, effort="default")  # the student is one network
    fit_settings = FitSettings(net, training=training, **{"loss": loss, **settings})
    options: dict[str, Any] = {"strategy": strategy, "workers": workers, "backend": backend}
    source = open_source(data, teacher.data.spec)
    data = source.data
    valid = None if valid is None else open_source(valid, teacher.data.spec).data
    with source.supervise() as stop, ExitStack() as cached:
        is_unlabelled = lacks_labels(teacher, data)
        if is_unlabelled or _list_token_columns(teacher):
            data = add_predictions(teacher, open_rows(teacher, data))
            if source.spark is not None:  # kept on disk, so that the teacher scores each row once
                data = cached.enter_context(cache_rows(data))
        if _list_token_columns(teacher):
            request = _request_n_gram_student(mentor, teacher, data, valid, fit_settings, options)
        else:
            spec = _build_student_data_spec(teacher.data, valid is not None).restrict_labels(loss)
            request = resolve_arguments(data, spec, fit_settings, valid=valid, **options)
            request = replace(request, teacher=mentor, encoding=teacher.data)
            optimizer = fit_settings.resolved_components.optimizer
            check_compatibility(request.strategy, training, optimizer=optimizer, net=net, distillation=True)
        request.recipe.require("distillation", choose_task(request.spec, None).name)
        metrics = list[Mapping[str, Any]]()
        with Outcome(stop) as outcome, read_data(request) as dataset:
            plan = plan_training(replace(request, separates_networks=False), dataset)
            with regroup(plan, dataset) as (plan, dataset):
                student = train(plan, dataset, outcome)
                student = _finish_student(student, teacher, request)
                rival = _find_rival(teacher, student.data, has_own_labels=is_unlabelled and valid is None)
                outcome.model = student = student if rival is teacher else declare_seen(student)
                if not stop.is_set:
                    metrics = [_evaluate(m, plan, dataset, request, valid) if m else {} for m in (rival, student)]
    message = f"distillation was interrupted after {outcome.run.step:,} updates"
    propagate_stop(stop, "raise", message, outcome.model, is_complete=False)
    sizes = teacher.model.layout.size, outcome.model.model.layout.size
    return DistillationResult(outcome.model, metrics[0], metrics[1], sizes)


def _check_teacher(teacher: TrainedModel) -> None:
    task = teacher.bound_task
    require_support(task, "distillation")
    outputs = math.prod(teacher.model.loss.infer_prediction_shape(teacher.model.out_shape))
    has_other_outputs = not teacher.classes and outputs != math.prod(teacher.data.target_shape)
    if has_other_outputs:
        raise ConfigError(
            f"A teacher must predict its targets, as classifiers and regressors do; this one "
            f"{task.describe_prediction(teacher.model.loss, teacher.data)}. Train a smaller model with fit."
        )


def _list_token_columns(teacher: TrainedModel) -> list[str]:
    """List the text columns that the teacher's own layers encode, and that a student must read in another way."""
    return [name for name, kind in teacher.data.spec.columns.items() if isinstance(kind, Text) and kind.is_fine_tuned]


def _request_n_gram_student(
    mentor: Teacher, teacher: TrainedModel, scored: Any, valid: Any, settings: FitSettings, options: Mapping[str, Any]
) -> FitRequest:
    """Describe an ordinary fit on soft labels, which hashes the texts instead of encoding them."""
    old = teacher.data.spec
    columns = {**old.columns, **dict.fromkeys(_list_token_columns(teacher), Text())}
    spec = replace(
        old, columns=columns, weight=WEIGHT, valid_fraction=0.0, valid_column=None, valid_time=None, valid_gap=None
    )
    if valid is not None:
        if old.handle_invalid != "skip" and lacks_labels(teacher, valid):
            raise DataError(f"Every row of valid must have a value in {old.label_name!r}. Pass only labelled rows.")
        valid = soften_labels(teacher, add_predictions(teacher, open_rows(teacher, valid)), soft=0.0)
    rows = soften_labels(teacher, scored, mentor.soft)
    return resolve_arguments(rows, spec, settings, valid=valid, classes=teacher.classes or None, **options)


def _finish_student(student: TrainedModel, teacher: TrainedModel, request: FitRequest) -> TrainedModel:
    data = student.data.inherit_decisions(teacher.data)
    if not data.detected:  # the teacher has read any files, so the student reads later ones in the same way
        data = replace(data, csv=teacher.data.csv, detected=teacher.data.detected)
    if request.encoding is None:  # the weights of the soft labels are not a column of the user's data
        data = replace(data, spec=replace(data.spec, weight=teacher.data.spec.weight))
    return replace(student, data=data)


def _find_rival(teacher: TrainedModel, info: DataInfo, has_own_labels: bool) -> TrainedModel | None:
    """Return the model to compare a student with: one that has not trained on the student's validation rows.

    That is the teacher, or the first network of a bagged teacher, or else None.
    """
    if has_own_labels and info.valid_rows:
        return None
    parent = None if teacher.verdict is None else Parent(vars(teacher.verdict), teacher.data)
    if parent is None or not parent.may_have_seen(info):
        return teacher
    return isolate_first_network(teacher) if parent.has_unseen_split(info) else None


def _evaluate(model: TrainedModel, plan: FitPlan, dataset: Dataset, request: FitRequest, valid: Any) -> dict[str, Any]:
    """Compute the student's metrics for a model on the validation rows. Return {} if there are none."""
    metrics = plan.fit_spec.metrics.metrics
    if request.encoding is None:  # the teacher cannot read the shards
        return {} if valid is None else replace(model, metrics=metrics).evaluate(valid, request.workers)
    return evaluate_on_validation_rows(model, metrics, plan.fit_spec, dataset.shards, dataset.backend)


def _build_student_data_spec(info: DataInfo, has_validation_data: bool) -> DataSpec:
    """Build a DataSpec that reproduces the teacher's preprocessing and validation split."""
    old = info.spec
    spec = replace(info.evaluation_spec, key=old.key, text=old.text, standardize_target=old.standardize_target)
    return (
        spec if has_validation_data else replace(spec, valid_fraction=old.valid_fraction, valid_column=old.valid_column)
    )
