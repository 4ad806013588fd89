"""The options of the one transformer block that text encoders, image encoders and language models share."""

from __future__ import annotations

from dataclasses import dataclass

from sparkdl._base.fields import check_choice, check_positive
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import GELU, ReLU, SiLU
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.layer_norm import LayerNorm, RMSNorm

POOLINGS = ("mean", "cls", "max", "mean_sqrt_len_tokens", "weightedmean", "lasttoken", "mean_after_cls")
NO_POOLING = "none"
ACTIVATIONS: dict[str, Layer] = {"gelu": GELU(), "gelu_tanh": GELU(tanh=True), "relu": ReLU(), "silu": SiLU()}
NORMS = ("layer", "layer_without_bias", "rms")
HEAD_NORMS = ("query_norm", "key_norm")
LORA_SCALE = 2.0  # alpha / rank


@dataclass(frozen=True, kw_only=True)
class TransformerOptions(Layer):
    """The arguments of `TextEncoder`, `TextDecoder` and `VisionTransformer`. `TextEncoder` has these defaults.

    Args:
        width: Size of a token's hidden state.
        depth: Number of transformer blocks.
        heads: Number of attention heads. Without a `head_size`, it must divide `width`.
        hidden: Hidden width of each block's MLP.
        activation: The MLP's activation: "gelu", "gelu_tanh", "relu" or "silu".
        eps: Added to the variance in each normalization.
        dropout: Dropout rate on the embeddings and on the outputs of the attention and the MLP.
        pooling: "mean" or "max" over the tokens, "cls" for the first token, "lasttoken", "mean_sqrt_len_tokens" for
            the sum over the square root of the length, or "weightedmean" for weights that grow with the position.
            "mean_after_cls" leaves out the first token. Several modes, such as "cls+mean", are concatenated. "none"
            gives a vector for each token, and zeros after a sample's last token.
        normalize: Whether to scale the output to unit length.
        lora_rank: If positive, each weight W of the blocks acts as `W + 2 A B`, with adapters of this rank (Hu et al.
            2021, arXiv:2106.09685). B starts at zero.
        relative_bias: Whether all blocks add a learned bias for each head and token distance to their attention
            scores, as in T5 and MPNet (Raffel et al. 2020, arXiv:1910.10683).
        prompt_tokens: Number of leading tokens that pooling ignores. The last token is never ignored.
        head: A layer that transforms the pooled vector, before it is normalized.
        output_dim: If positive, the number of leading outputs to keep, after normalization.
        gated: Whether the MLP multiplies its activations by a second projection, as in SwiGLU and GeGLU.
        bias: Whether the dense layers of the blocks have a bias.
        qkv_bias: Whether the queries, keys and values have a bias even without `bias`, as in Qwen2.
        norm: The normalization: "layer" for LayerNorm, "layer_without_bias", or "rms" for RMSNorm.
        pre_norm: Whether the inputs of the attention and the MLP are normalized, instead of the residual sums.
        embedding_norm: With `pre_norm`, whether the embeddings are normalized instead of the first attention's input.
        output_norms: Whether the outputs of the attention and the MLP are normalized too, as in Gemma.
        head_norms: Whether each head of the queries and keys is normalized, as in Qwen3.
        key_heads: Number of heads of the keys and the values. It must divide `heads`, which is the default.
        head_size: Size of each head. 0 means `width / heads`.
        causal: Whether a token attends only to itself and to earlier tokens.
        windows: Each block's sliding window: a token attends only to tokens at a smaller distance. 0 means no limit.
        rotary_base: Base of the frequencies of rotary position embeddings, or 0 for no rotation.
        rotary_bases: A `rotary_base` for each block, if the blocks differ.
        rotary_scaling: Llama 3's factor, low and high frequency factors, and original length, if any.
        rotary_factors: The divisor of each rotary frequency, as in LongRoPE. With fewer than `head_size / 2` factors,
            only the leading features of a head are rotated.
        rotary_gain: Factor of the rotated features.
        distance_buckets: If positive, the blocks have DeBERTa's disentangled attention (He et al. 2021,
            arXiv:2006.03654), with this many distance embeddings in each direction.
        max_distance: The distance at which the logarithmic `distance_buckets` end.
        attention_scale: Factor of the attention scores. 0 means `1 / sqrt(head_size)`.
        embedding_scale: Factor of the token embeddings.
        residual_scale: Factor of the outputs of the attention and the MLP.
        has_outliers: Whether the inputs of the dense layers have outliers. Int8 products then rotate their operands.
    """

    width: int
    depth: int
    heads: int
    hidden: int
    activation: str = "gelu"
    eps: float = 1e-12
    dropout: float = 0.0
    pooling: str = "mean"
    normalize: bool = False
    lora_rank: int = 0
    relative_bias: bool = False
    prompt_tokens: int = 0
    head: Layer | None = None
    output_dim: int = 0
    gated: bool = False
    bias: bool = True
    qkv_bias: bool = False
    norm: str = "layer"
    pre_norm: bool = False
    embedding_norm: bool = False
    output_norms: bool = False
    head_norms: bool = False
    key_heads: int = 0
    head_size: int = 0
    causal: bool = False
    windows: tuple[int, ...] = ()
    rotary_base: float = 0.0
    rotary_bases: tuple[float, ...] = ()
    rotary_scaling: tuple[float, ...] = ()
    rotary_factors: tuple[float, ...] = ()
    rotary_gain: float = 1.0
    distance_buckets: int = 0
    max_distance: int = 512
    attention_scale: float = 0.0
    embedding_scale: float = 1.0
    residual_scale: float = 1.0
    has_outliers: bool = False

    def __post_init__(self) -> None:
        owner = type(self).__name__
        for name in ("width", "depth", "heads", "hidden"):
            check_positive(owner, name, getattr(self, name))
        for name in ("lora_rank", "prompt_tokens", "output_dim", "key_heads", "head_size", "distance_buckets"):
            if getattr(self, name):
                check_positive(owner, name, getattr(self, name))
        check_choice(owner, "activation", self.activation, tuple(ACTIVATIONS))
        check_choice(owner, "norm", self.norm, NORMS)
        for mode in str(self.pooling).split("+") if self.pooling != NO_POOLING else ():
            check_choice(owner, "pooling", mode, POOLINGS)
        Dropout(self.dropout)  # checks the rate
        self._check_attention()

    def _check_attention(self) -> None:
        key_heads, size = self._key_heads, self._head_size
        self._require(self.head_size or not self.width % self.heads, "width must be a multiple of heads", "width heads")
        self._require(not self.heads % key_heads, "heads must be a multiple of key_heads", "heads key_heads")
        for name in ("windows", "rotary_bases"):
            values = getattr(self, name)
            is_valid = not values or (len(values) == self.depth and min(values) >= 0)
            self._require(is_valid, f"{name} must have a value of at least 0 for each block", f"{name} depth")
        can_rotate = not size % 2 and 2 * len(self.rotary_factors) <= size
        rule = "a rotated head must have an even size, and at least two features per rotary factor"
        self._require(can_rotate or not self.is_rotary, rule, "width heads head_size rotary_factors")
        is_masked = self.windows or (self.causal and not self.relative_bias)
        kinds = [self.relative_bias, self.distance_buckets, is_masked or self.is_rotary]
        rule = "relative_bias and distance_buckets must not be combined with each other, masks or rotation"
        rule += ", except for a causal relative_bias"
        self._require(sum(map(bool, kinds)) <= 1, rule, "relative_bias distance_buckets causal windows rotary_base")
        self._require(self.pre_norm or not self.embedding_norm, "embedding_norm needs pre_norm", "pre_norm")

    def _require(self, condition: object, rule: str, names: str) -> None:
        """Raise ValueError with the rule and the values of the named fields, unless the condition holds."""
        if not condition:
            values = " and ".join(f"{name}={getattr(self, name)}" for name in names.split())
            raise InvalidValueError(f"{type(self).__name__}: {rule}; got {values}.")

    @property
    def _key_heads(self) -> int:
        return self.key_heads or self.heads

    @property
    def _head_size(self) -> int:
        return self.head_size or self.width // self.heads

    @property
    def is_rotary(self) -> bool:
        """Whether any block has rotary position embeddings.

        :meta private:
        """
        return bool(self.rotary_base or self.rotary_bases)

    @property
    def norm_layer(self) -> Layer:
        """The normalization of the tokens."""
        return RMSNorm(self.eps) if self.norm == "rms" else LayerNorm(self.eps, bias=self.norm == "layer")

    @property
    def dense_weight_shapes(self) -> dict[str, tuple[int, int]]:
        """The weight shape of every dense layer in the transformer, keyed by a path such as "block_0/qkv"."""
        queries = self.heads * self._head_size
        shapes = {
            "qkv": (self.width, queries + 2 * self._key_heads * self._head_size),
            "out": (queries, self.width),
            "up": (self.width, 2 * self.hidden if self.gated else self.hidden),
            "down": (self.hidden, self.width),
        }
        return {f"block_{i}/{name}": shape for i in range(self.depth) for name, shape in shapes.items()}
