"""An adapter that wraps a `LightningModule`'s `training_step` as a module that returns the loss and the predictions.

The first call with real tensors detects which batch structure the step accepts, and which method predicts.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_map

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.calling import list_tensors
from sparkdl.interop.torch.capture import BATCH_SIZE, locate_error
from sparkdl.interop.torch.isolation import Snapshot, isolate, start_training
from sparkdl.interop.torch.lightning.counters import RULE, CounterTable
from sparkdl.interop.torch.lightning.hooks import reads_batch_index, sets_rate
from sparkdl.interop.torch.lightning.predicting import (
    Columns,
    build_adapter,
    call_step,
    list_batches,
    list_forward_calls,
    list_predict_steps,
    transfer_batch,
)
from sparkdl.interop.torch.lightning.sharing import Recording
from sparkdl.interop.torch.lightning.shortcuts import EndReached, Place, Shortcuts, Slot, Trace
from sparkdl.interop.torch.lightning.trainer import Counters, create_view, mute_metrics
from sparkdl.interop.torch.losses import has_row_pairs, is_summed
from sparkdl.interop.torch.python_state import read_generators
from sparkdl.nn.torch_types import list_overrides

PREDICTORS = {"predict_step": list_predict_steps, "forward": list_forward_calls}
LATE_STEP = 100_003  # a prime, at which a step is unlikely to log images


class Form(NamedTuple):
    """The calling convention of a `training_step`: its batch structure and its label format.

    Attributes:
        batch: The index in `list_batches`.
        takes_floats: Whether the labels are floats instead of integers.
        adds_axis: Whether the labels get an axis of length 1, as in (N, 1) or (N, 1, H, W).
        mutes_metrics: Whether torchmetrics is turned off, which it is unless it computes the loss.
        counters: The values of `batch_idx`, `current_epoch` and `global_step`.
    """

    batch: int
    takes_floats: bool
    adds_axis: bool
    mutes_metrics: bool
    counters: Counters = Counters(LATE_STEP, LATE_STEP, LATE_STEP)


class Logged(NamedTuple):
    """How a step logs a key.

    Attributes:
        is_validation: Whether `validation_step` logs it.
        is_loss: Whether its value is the loss, or None for a value of torchmetrics.
        on_step: Whether Lightning reports the value of each batch.
        on_epoch: Whether Lightning reports the mean of each epoch.
    """

    is_validation: bool
    is_loss: bool | None = None
    on_step: bool = False
    on_epoch: bool = True


class TrainingStep:
    """Runs `training_step` on the columns of a `DataSpec`.

    With `stops_at_loss`, the statements after the computation of the loss are skipped.

    Attributes:
        module: The plain module to import. It has the parameters of the `LightningModule`, under the same names.
        error: The reason why the step rejected every batch structure that was tried.
        unused: Descriptions of what the import leaves out.
        predictor: "predict_step" or "forward", or None if the last layer of the step predicts.
        reads_labels: Whether the loss depends on the labels.
        is_sum: Whether the loss is a sum over the rows.
        changes_labels: Whether a batch transfer hook changes the values of the labels.
        logged: The keys that `training_step` and `validation_step` log.
        table: The values that depend on `current_epoch`, `global_step` or `batch_idx`, if the step reads those.
    """

    def __init__(self, module: Any, spec: Any, stops_at_loss: bool = False) -> None:
        self._view = create_view(module)
        self._stops_at_loss = stops_at_loss
        self._end: Place | None = None
        self._shortcuts = Shortcuts({})  # of the latest call
        self._loss_place: Place | None = None  # likewise
        self.table: CounterTable | None = None
        self._assertions: dict[Place, bool] = {}
        self._label_names = tuple(spec.label_columns)
        self._methods = [name for name in PREDICTORS if name in list_overrides(module)]
        self._form: Form | None = None
        self._call_index = 0
        self._shares_results = True
        self._progress = -1  # the number of operations before `error`
        self.module = build_adapter(module, self._view, spec, self._run)
        self.error: Exception | None = None
        self.unused: list[str] = []
        self.predictor: str | None = None
        self.reads_labels = True
        self.is_sum = False
        self.logged: dict[str, Logged] = {}
        self.changes_labels = False
        self._predicts_with_counters = False

    def list_step_values(self, epochs: int, steps: int, accumulate: int) -> Array | None:
        """Return the `CounterTable` values for each epoch and step of a fit, or None if the graph reads none."""
        if self.table is None or self._form is None or not self.table.columns:
            return None
        with isolate(self._view), self._mute(self._form):
            return self.table.fill(epochs, steps, accumulate, self._predicts_with_counters)

    def _run(self, columns: Columns, labels: Any) -> dict[str, Any]:
        if self._form is None and self._progress != LATE_STEP and not torch.compiler.is_exporting():
            drawn = _draw_rows(labels)
            if not drawn.is_floating_point():  # the loss may ignore either value
                drawn[::2] = 0
            try:
                self._examine(tree_map(_draw_rows, columns), drawn)
            except Exception as error:  # the user's code may raise anything
                self.error = error
                self._progress = LATE_STEP  # other types of inputs would only hide the cause
        if self._form is None:
            raise InvalidValueError(str(self.error))
        return self._run_variants(self._form, columns, labels)

    def _run_variants(self, form: Form, columns: Columns, labels: Any, at: Counters | None = None) -> dict[str, Any]:
        if self.table is None or not self.table.columns:
            return self._run_step(form, columns, labels, {})

        def run(counters: Counters, tensors: dict[Slot, Any]) -> Any:
            return self._run_step(form._replace(counters=counters), columns, labels, tensors)

        return self.table.select(run, next(self._view.parameters()).dtype, at)

    def _run_step(self, form: Form, columns: Columns, labels: Any, tensors: dict[Slot, Any]) -> dict[str, Any]:
        recording = Recording()
        layers: list[Any] = []
        with contextlib.ExitStack() as hooks:
            for part in () if self.predictor else self._view.modules():
                if part is not self._view and any(True for _ in part.parameters()):
                    hooks.enter_context(part.register_forward_hook(lambda *call: layers.append(call[-1])))
            given = columns if self._shares_results else tree_map(torch.clone, columns)
            loss = self._compute_loss(form, given, labels, recording, tensors)
        if tensors and self._view.training:
            raise InvalidValueError(f"{RULE}.")
        if self.predictor is None:
            return {"loss": loss, "logits": _find_scores(layers[::-1])}
        if not self._shares_results:
            recording = Recording()
        return {"loss": loss, "logits": self._predict(columns, recording.replay(self._view))}

    def _compute_loss(
        self,
        form: Form,
        columns: Columns,
        labels: Any,
        recording: Recording | None = None,
        tensors: dict[Slot, Any] | None = None,
        step: str = "training_step",
    ) -> Any:
        view = self._view
        view.trainer.counters = form.counters
        view.trainer.logged.clear()
        batch = self._build_batch(form, columns, labels)
        shortcuts = self._shortcuts = Shortcuts(self._assertions, self._end, tensors)
        try:
            with self._mute(form), shortcuts, recording or contextlib.nullcontext():
                batch = transfer_batch(view, batch, is_predicting=False)
                result = call_step(getattr(view, step), batch, form.counters.batch_idx)
        except EndReached as end:
            (result,) = end.args
        loss = result.get("loss") if isinstance(result, Mapping) else result
        self._loss_place = shortcuts.places.get(id(loss))
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise TypeError('it must return one number as a tensor, or a dict with that under "loss"')
        return loss.reshape(()) if loss.ndim else loss

    def _build_batch(self, form: Form, columns: Columns, labels: Any) -> Any:
        labels = labels.to(next(self._view.parameters()).dtype if form.takes_floats else torch.int64)
        return self._list_batches(columns, labels.unsqueeze(1) if form.adds_axis else labels)[form.batch]

    def _mute(self, form: Form) -> contextlib.AbstractContextManager[None]:
        return mute_metrics(self._view) if form.mutes_metrics else contextlib.nullcontext()

    def _list_batches(self, columns: Columns, labels: Any) -> list[Any]:
        if self._label_names:
            return list_batches(columns, labels, self._label_names)
        return list_batches(columns) + list_batches(columns, list_tensors(columns)[0])

    def _predict(self, columns: Columns, mode: contextlib.AbstractContextManager[Any]) -> Any:
        scores = _find_scores(self._call_predictor(columns, mode))
        # A view that was made without gradients still claims to need one.
        return scores.detach() if scores.requires_grad and scores.grad_fn is None else scores

    def _call_predictor(self, columns: Columns, mode: contextlib.AbstractContextManager[Any]) -> Any:
        call = PREDICTORS[str(self.predictor)](self._view, columns)[self._call_index]
        with mute_metrics(self._view), Shortcuts(self._assertions), mode:
            return call()

    def _examine(self, columns: Columns, labels: Any) -> None:
        """Detect the step's calling convention and its prediction method by trial calls. Raise if it is unsupported."""

        def evaluate(form: Form, y: Any = labels, copies: int = 1, recording: Recording | None = None) -> float:
            torch.default_generator.manual_seed(0)
            x, y = tree_map(lambda part: torch.cat([part] * copies), (columns, y))
            return float(self._compute_loss(form, x, y, recording))

        if (chosen := self._choose_form(evaluate, len(self._list_batches(columns, labels)))) is None:
            return
        form: Form = chosen
        generators = read_generators()
        loss = evaluate(form)
        if evaluate(form) != loss or read_generators() != generators:
            raise InvalidValueError("It keeps state in Python, or draws random numbers without torch.")
        if sets_rate(self._view, "training_step"):
            raise InvalidValueError("It sets the learning rate. Do that in a scheduler or in optimizer_step.")
        if self._view.trainer.is_counter_read or reads_batch_index(self._view):
            self._follow_counters(form, columns, labels)
        if self.table is not None and self.table.columns:
            form = form._replace(counters=next(iter(self.table.variants.values())).counters)
        elif self.table is not None and evaluate(form._replace(counters=Counters(1, 1, 1))) != loss:
            raise InvalidValueError(f"{RULE}.")
        self.is_sum = is_summed(lambda copies: evaluate(form, copies=copies))
        with contextlib.suppress(Exception):  # large labels reveal a sum next to a penalty, but may be invalid
            self.is_sum |= labels.is_floating_point() and is_summed(
                lambda copies: evaluate(form, 1000 * labels, copies)
            )
        self._read_logs(form, columns, labels, evaluate)
        if self._label_names:
            batch = self._build_batch(form, columns, labels)
            old = list_tensors(batch)[-1]
            new = [y for y in list_tensors(transfer_batch(self._view, batch, False)) if y.numel() == old.numel()]
            self.changes_labels = bool(new) and not any(_are_equal(y.double(), old) for y in new)
        with contextlib.suppress(Exception):  # 0 may be no valid label
            self.reads_labels = evaluate(form, torch.zeros_like(labels)) != evaluate(form, torch.ones_like(labels))
        if self._label_names and not self.reads_labels:
            self.unused.append("the label (training_step does not read it)")
        self._choose_predictor(form, columns, labels)
        if self.table is not None and self.predictor:
            self._check_predictions(form, columns, labels)
        if self._assertions:
            self.unused.append("its assertions on the values of tensors")
        if self._stops_at_loss and (self.table is None or len(self.table.variants) == 1):
            self._find_end(partial(evaluate, form))
        self._form = form
        self.error = None

    def _follow_counters(self, form: Form, columns: Columns, labels: Any) -> None:
        end = self._loss_place

        @torch.enable_grad()  # type: ignore[untyped-decorator]
        def trace(counters: Counters) -> Trace:
            snapshot = Snapshot(self._view)
            kept = self._end
            muted = form._replace(counters=counters, mutes_metrics=False)  # the callers mute once for all calls
            run = partial(self._compute_loss, muted, tree_map(torch.clone, columns), labels)
            try:
                start_training(self._view)
                self._end = None
                try:
                    loss = run()
                except Exception:  # some steps log what the stand-in for the trainer lacks
                    self._end = end
                    loss = run()
                return self._shortcuts.trace(loss)
            finally:
                snapshot.restore()
                self._end = kept

        with isolate(self._view), self._mute(form):
            self.table = CounterTable(trace)
        has_statistics = any(getattr(part, "running_mean", None) is not None for part in self._view.modules())
        if len(self.table.variants) > 1 and has_statistics:
            raise InvalidValueError(
                "With BatchNorm, it must not branch on current_epoch, global_step or batch_idx. Multiply by the "
                "condition instead, as in float(self.current_epoch > 4) * term."
            )

    def _check_predictions(self, form: Form, columns: Columns, labels: Any) -> None:
        """Detect whether predictions depend on Lightning's counters, such as `current_epoch`.

        Raise ValueError if the imported graph cannot reproduce that dependence.
        """
        assert self.table is not None
        seen = []
        for counters in (form.counters, *(Counters(n, n, n) for n in (0, 1, LATE_STEP))):
            self._view.trainer.counters = counters
            with isolate(self._view), self._mute(form), contextlib.suppress(LookupError):  # a list of factors may end
                torch.default_generator.manual_seed(0)
                seen.append(self._predict(tree_map(torch.clone, columns), Recording()))
                if _are_equal(seen[0], seen[-1]):
                    continue
                self._predicts_with_counters = True
                if not _are_equal(self._run_variants(form, columns, labels, counters)["logits"], seen[-1]):
                    raise InvalidValueError(
                        f"{self.predictor} may use current_epoch and global_step only as training_step does."
                    )

    def _read_logs(self, form: Form, columns: Columns, labels: Any, evaluate: Callable[[Form], float]) -> None:
        forms = [form]
        if self.table is not None:
            forms += [form._replace(counters=Counters(n, n, n)) for n in (0, 13)]
        follows_index = self.table is not None and self.table.follows_batch_index  # validation has other batches
        for step, is_validation in (("training_step", False), ("validation_step", True)):
            differs: dict[str, bool] = defaultdict(bool)
            for each in forms:
                loss = math.nan
                with contextlib.suppress(Exception):  # a validation step need not return a loss
                    loss = evaluate(each)
                    self._view.trainer.logged.clear()
                    torch.default_generator.manual_seed(0)
                    self._compute_loss(each, tree_map(torch.clone, columns), labels, step=step)
                for key, value in self._view.trainer.logged.items() if loss == loss else ():
                    number = float(value) if isinstance(value, float) or getattr(value, "ndim", 1) == 0 else math.nan
                    differs[key] |= not math.isclose(number, loss, rel_tol=1e-5) or (is_validation and follows_index)
                    options = self._view.trainer.log_options[key]
                    on_step = options.get("on_step", not is_validation)
                    is_loss = None if math.isnan(number) else not differs[key]
                    self.logged[key] = Logged(is_validation, is_loss, on_step, options.get("on_epoch", is_validation))

    def _find_end(self, evaluate: Callable[[], float]) -> None:
        """Make later calls stop at the loss, if the same operation computes it in training and evaluation mode."""
        evaluate()
        place = self._loss_place
        snapshot = Snapshot(self._view)
        for part in self._view.modules():
            part.training = True
        evaluate()
        snapshot.restore()
        if place is not None and place == self._loss_place:
            self._end = place
            self.unused.append("the statements of training_step after the loss (they cannot be exported)")

    def _choose_form(self, evaluate: Callable[..., float], batches: int) -> Form | None:
        """Return a calling convention with which the step runs, or None.

        Prefer the convention with the fewest accidental broadcasts of (N, 1) against (N,).
        """
        pairs: dict[Form, int] = {}
        snapshot = Snapshot(self._view)
        variants = itertools.product((True, False), range(batches), (True, False), (False, True))
        for mutes, batch, floats, axis in variants:
            form = Form(batch, floats, axis, mutes)
            if 0 in pairs.values() or any(f.batch != batch or f.mutes_metrics != mutes for f in pairs):
                break
            recording = Recording()
            try:
                loss = evaluate(form, recording=recording)
                if loss != loss:
                    raise ValueError("the loss is NaN on random inputs")
            except Exception as error:  # the user's code may raise anything
                self._note_failure(error, len(recording.calls))
                continue
            finally:
                snapshot.restore()  # a model of transformers keeps the type of problem that its first labels imply
            pairs[form] = sum(has_row_pairs(call.arguments, BATCH_SIZE) for call in recording.calls)
        return min(pairs, key=pairs.__getitem__, default=None)

    def _note_failure(self, error: Exception, progress: int) -> None:
        """Set `self.error` if this failed trial call ran more operations than earlier ones. Dtype errors lose ties."""
        progress = 2 * progress + ("dtype" not in str(error))
        if progress > self._progress:
            reason = str(error).strip().partition("\n")[0].rstrip(".")
            self._progress = progress
            self.error = InvalidValueError(f"It raised {type(error).__name__}: {reason}{locate_error(error)}")

    def _choose_predictor(self, form: Form, columns: Columns, labels: Any) -> None:
        self._view.trainer.counters = form.counters
        classes = None  # what a `predict_step` without scores returns
        for name in self._methods:
            self.predictor = name
            for index in range(len(PREDICTORS[name](self._view, columns))):
                self._call_index = index
                alone = Recording()
                try:
                    result = list_tensors(self._call_predictor(tree_map(torch.clone, columns), alone))
                    if len(result[0]) == BATCH_SIZE and name == "predict_step":
                        classes = result[0] if classes is None else classes
                    expected = _find_scores(result)
                except Exception:  # the user's code may raise anything
                    continue
                is_followed = name == self._methods[0] or (classes is not None and _are_best(classes, expected))
                if len(expected) == BATCH_SIZE and is_followed:
                    self._compare_with_step(form, tree_map(torch.clone, columns), labels, alone, expected)
                    return
        if "predict_step" in self._methods:
            raise InvalidValueError(
                "Its predict_step must take the features, and return floats or the argmax of forward. Return the "
                "scores from predict_step, or remove it."
            )
        self.predictor = None
        self.unused.append("a forward method, so the last layer of training_step predicts")

    def _compare_with_step(self, form: Form, columns: Columns, labels: Any, alone: Recording, expected: Any) -> None:
        """Check whether the prediction can reuse the training step's results, and enable the reuse if so.

        Raise ValueError if `forward` would get other features than in training, except for a random augmentation.
        """
        step = Recording()
        state = torch.get_rng_state()
        self._compute_loss(form, columns, labels, step)
        results = step.list_weighted_results()
        is_alike = all(any(_are_equal(x, y) for y in results) for x in alone.list_weighted_results()[:1])
        if not is_alike and "predict_step" not in self._methods and torch.equal(state, torch.get_rng_state()):
            raise InvalidValueError(
                "It transforms the features, which forward would get unchanged in a prediction. Define predict_step "
                "with the same transformation."
            )
        shared = self._predict(columns, step.replay(self._view))
        self._shares_results = _are_equal(shared, expected) and not step.may_be_spoiled


def _draw_rows(x: Any) -> Any:
    """Return BATCH_SIZE synthetic rows with the sample shape and dtype of `x`.

    Floats are random. Integers are 1, which is valid as an index, a mask and a class.
    """
    shape = (BATCH_SIZE, *x.shape[1:])
    return x.new_empty(shape).uniform_(0.1, 0.9) if x.is_floating_point() else x.new_ones(shape)


def _find_scores(result: Any) -> Any:
    """Return the first floating-point tensor in `result` that has at least one dimension."""
    return [y for y in list_tensors(result) if y.is_floating_point() and y.ndim][0]  # noqa: RUF015


def _are_best(classes: Any, scores: Any) -> bool:
    return scores.ndim > 1 and scores.shape[1] > 1 and _are_equal(classes.long(), scores.argmax(1))


def _are_equal(x: Any, y: Any) -> bool:
    return bool(x.numel() == y.numel() and torch.allclose(x.flatten(), y.flatten().to(x.dtype), atol=1e-6))
