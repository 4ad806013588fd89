"""The options that the column kinds of all models that generate text share."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Self

from sparkdl._base.fields import COUNT, NATURAL, check_choice
from sparkdl._base.omissions import PlainDefault, apply_default, apply_defaults
from sparkdl.columns.kinds.pretrained import PretrainedKind
from sparkdl.errors import ConfigError, InvalidValueError

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder

SEARCH_OPTIONS = (
    *("num_beams", "length_penalty", "early_stopping"),
    *("min_new_tokens", "no_repeat_ngram_size", "repetition_penalty"),
)
GENERATION_OPTIONS = ("max_new_tokens", "temperature", "seed", *SEARCH_OPTIONS)
REPLACED_SETTINGS = ("max_new_tokens", "min_new_tokens", "_from_model_config")


@dataclass(frozen=True, kw_only=True)
class GeneratingKind(PretrainedKind):
    """Base class of the column kinds that generate text. Its fields are the options of `TrainedModel.with_generation`.

    An option that is None keeps the pretrained model's own setting.
    """

    max_new_tokens: int | None = field(default=None, metadata=COUNT)
    temperature: float | None = None
    seed: int = field(default=0, metadata=NATURAL)
    num_beams: int | None = field(default=None, metadata=COUNT)
    length_penalty: float | None = None
    early_stopping: bool | Literal["never"] | None = None
    min_new_tokens: int | None = field(default=None, metadata=NATURAL)
    no_repeat_ngram_size: int | None = field(default=None, metadata=NATURAL)
    repetition_penalty: float | None = None

    resolved_temperature = PlainDefault(0.0)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice(type(self).__name__, "early_stopping", self.early_stopping, (None, False, True, "never"))
        if not 0 <= self.resolved_temperature < math.inf:
            raise InvalidValueError(f"temperature must be finite and at least 0; got {self.temperature}. 0 is greedy.")
        for name, lowest in (("length_penalty", -math.inf), ("repetition_penalty", 0)):
            if (value := getattr(self, name)) is not None and not lowest < value < math.inf:
                raise InvalidValueError(f"{name} must be finite and above {lowest}; got {value}. The usual value is 1.")

    @property
    def resolved_max_new_tokens(self) -> int:
        """The maximum length of an answer. It defaults to an encoder-decoder model's own, and otherwise to 256."""
        if self.is_loaded and self.get_encoder().is_encoder_decoder:
            return int(self.build_search().max_new_tokens)
        return apply_default(self.max_new_tokens, 256)

    def with_encoder(self, encoder: Encoder) -> Self:
        """Return a copy with the loaded model. If that samples by default, it fills an omitted temperature."""
        if not encoder.is_encoder_decoder:
            if given := [name for name in SEARCH_OPTIONS if getattr(self, name) is not None]:
                raise ConfigError(
                    f"{given[0]} needs an encoder-decoder model, such as T5 or BART; got {self.encoder!r}. Omit it."
                )
            if self.tune == "full":
                raise ConfigError(f'tune="full" needs an encoder-decoder model; got {self.encoder!r}. Use "lora".')
            return super().with_encoder(encoder)
        filled = apply_defaults(self, temperature=encoder.build_search().temperature or None)
        kind: Self = PretrainedKind.with_encoder(filled, encoder)
        kind.build_search()  # checks the combination
        return kind

    def build_search(self) -> Any:
        """Return an encoder-decoder model's decoding settings as a `Search`. This kind's options override the model's.

        :meta private:
        """
        options = {name: getattr(self, name) for name in GENERATION_OPTIONS if name != "seed"}
        return self.get_encoder().build_search(**options)

    def describe_settings(self) -> dict[str, Any]:
        """Return the contents of a generation_config.json that makes transformers decode as `build_search` specifies.

        :meta private:
        """
        search = self.build_search()
        own = self.get_encoder().configs["generation_config.json"]
        settings = own | {name: getattr(self, name) for name in SEARCH_OPTIONS if getattr(self, name) is not None}
        settings |= {"temperature": float(search.temperature), "top_k": search.top_k} if search.temperature else {}
        settings["repetition_penalty"] = float(search.repetition_penalty)  # transformers refuses an integer
        settings["do_sample"] = bool(search.temperature)
        # Both lengths count the start token. Unlike max_new_tokens, max_length may reach Whisper's last position.
        settings |= {"max_length": search.max_new_tokens + 1, "min_length": search.min_new_tokens + 1}
        return {key: value for key, value in settings.items() if key not in REPLACED_SETTINGS}
