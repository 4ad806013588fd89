"""Tasks, which decide what a label means: its loss, its metrics and the columns of a prediction."""

from sparkdl.tasks._base import Task
from sparkdl.tasks._classification import ClassDecoder, Classification
from sparkdl.tasks._decoders import Decoder, OutputColumns, ValueDecoder
from sparkdl.tasks.registry import register_task

__all__ = ["ClassDecoder", "Classification", "Decoder", "OutputColumns", "Task", "ValueDecoder", "register_task"]
