"""Tasks, which decide what a label means: its loss, its metrics and the columns of a prediction."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.tasks.base import Task
    from sparkdl.tasks.classification import ClassDecoder, Classification
    from sparkdl.tasks.decoders import Decoder, OutputColumns, ValueDecoder
    from sparkdl.tasks.registry import register_task

export_lazily(__name__)

__all__ = ["ClassDecoder", "Classification", "Decoder", "OutputColumns", "Task", "ValueDecoder", "register_task"]
