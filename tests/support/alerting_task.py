"""A task with class labels that is defined outside the package."""

from dataclasses import dataclass

import numpy as np

from sparkdl import nn
from sparkdl.tasks import ClassDecoder, Classification, register_task


@register_task
@dataclass  # comparable, and therefore not hashable
class Alerting(Classification):
    """A task with class labels that raises the alert "high" as soon as its probability exceeds 0.1."""

    name = "alerting"
    default_loss = nn.SoftmaxCrossEntropy(class_weights="balanced")

    def create_decoder(self, loss, data, shape):
        return AlertDecoder(shape, classes=data.classes)


class AlertDecoder(ClassDecoder):
    def decode(self, z, y, outputs):
        return super().decode(z, y, outputs) | {"prediction": self.decode_labels(y, outputs)}

    def decode_labels(self, y, outputs):
        return np.where(y[:, 0] > 0.1, "high", super().decode_labels(y, outputs))
