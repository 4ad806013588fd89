"""A task that is defined outside the package: ratings of 1 to 5 stars, learned by regression and rounded."""

from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from sparkdl.errors import ConfigError
from sparkdl.nn import Huber
from sparkdl.tasks import Decoder, Task, register_task
from sparkdl.train.metrics import MeanAbsoluteError


@dataclass(frozen=True)
class StarDecoder(Decoder):
    def get_column_types(self, outputs):
        return {"prediction": pa.int64()}

    def decode(self, z, y, outputs):
        return {"prediction": np.rint(y[:, 0]).clip(1, 5).astype(np.int64)}

    def decode_labels(self, y, outputs):
        stars = self.decode(y, np.nan_to_num(y), outputs)["prediction"]
        return np.where(np.isnan(y[:, 0]), None, stars)


@register_task
class Rating(Task):
    name = "rating"
    default_loss = Huber()
    primary_metric = MeanAbsoluteError()

    def adapt_spec(self, spec, has_validation_set):
        if len(spec.label_columns) > 1:
            raise ConfigError(f"A rating needs one label column; got {spec.label_name}. Choose one.")
        return replace(spec, target_mean=3.0, target_std=1.0)

    def choose_metrics(self, loss):
        return (self.primary_metric,)

    def create_decoder(self, loss, data, shape):
        return StarDecoder(shape)

    def predict_baseline(self, loss, data, y, w):
        return np.array([np.bincount(y.astype(np.int64), w).argmax()], np.float64)
