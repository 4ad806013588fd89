"""The columns that a finished model reads if the user has named none: the suitable ones in the data of each call."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

from sparkdl.api.frames import convert_frame
from sparkdl.api.training.presets import BINDERS
from sparkdl.data import DataInfo
from sparkdl.data.text.encoders import is_finished

M = TypeVar("M")
F = TypeVar("F", bound=Callable[..., Any])

PAIR = ("text", "text_pair")
DEFAULT_FEATURES = {"text": PAIR[:1], "image": ("image",), "chat": ("prompt",)}  # by modality


def binds_columns(method: F) -> F:
    """Call a model's method on the result of `bind_columns` for the method's first argument."""

    @functools.wraps(method)
    def call_bound(model: Any, *arguments: Any, **keywords: Any) -> Any:
        if not arguments:
            return method(model, **keywords)
        return method(*bind_columns(model, arguments[0]), *arguments[1:], **keywords)

    return cast(F, call_bound)


def bind_columns(model: M, data: Any) -> tuple[M, Any]:
    """Return a finished model with default column names as one that reads `data`, and that data or its conversion.

    Raises:
        DataError: If the data lacks those columns, and not exactly one column or pair suits the model.
    """
    info: DataInfo = cast(Any, model).data
    if not is_finished(info) or info.spec.features not in (PAIR, *DEFAULT_FEATURES.values()):
        return model, data
    data = convert_frame(data)
    return BINDERS["transformers"](model, data), data
