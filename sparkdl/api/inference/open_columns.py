"""The choice of input columns on each call, for a model from `from_pretrained` without named features."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, cast

from sparkdl.api.registries import BINDERS
from sparkdl.columns.text.encoders import is_finished
from sparkdl.data import DataInfo
from sparkdl.read.source.frames import convert_frame

PAIR = ("text", "text_pair")
OPEN = "open_columns"  # the key in `DataInfo.detected` of a model whose user has named no features
DEFAULT_FEATURES = {"text": PAIR[:1], "image": ("image",), "audio": ("audio",), "chat": ("prompt",)}  # by modality


def binds_columns[F: Callable[..., Any]](method: F) -> F:
    """Decorate a model's method, so that `bind_columns` first binds the model to the data in the first argument."""

    name = list(inspect.signature(method).parameters)[1]

    @functools.wraps(method)
    def call_bound(model: Any, *arguments: Any, **keywords: Any) -> Any:
        if arguments:
            return method(*bind_columns(model, arguments[0]), *arguments[1:], **keywords)
        if name in keywords:
            model, keywords[name] = bind_columns(model, keywords[name])
        return method(model, **keywords)

    return cast(F, call_bound)


def bind_columns[M](model: M, data: Any, features: Any = None) -> tuple[M, Any]:
    """Choose the input columns in `data` for a model from `from_pretrained(name)`. Return the model and the data.

    `features` overrides the choice. Any other model is returned unchanged.

    Raises:
        DataError: If the data lacks those columns, and not exactly one column or pair suits the model.
    """
    info: DataInfo = cast(Any, model).data
    if OPEN not in info.detected or not is_finished(info):
        return model, data
    data = convert_frame(data)
    return BINDERS["transformers"](model, data, features), data
