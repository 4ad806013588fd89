"""Size limits on configuration and data. docs/limits.md lists them for users.

The limits are far above ordinary use. They turn a typo or a corrupt file into an immediate error instead of an
out-of-memory crash.
"""

from __future__ import annotations

from sparkdl.errors import ConfigError

MAX_CONFIG_BYTES = 16 << 20
MAX_CONFIG_DEPTH = 64  # nested TOML tables and arrays
MAX_VIRTUAL_WORKERS = 65_536
MAX_WORKERS = 65_536
MAX_PARAMETERS = 1 << 38  # of one model; 1 TiB as float32
MAX_BLOCKS = 1_000  # repeated blocks of a zoo model, or stacked recurrent layers
MAX_TRIALS = 1_000_000
MAX_RUNGS = 32

MAX_HASH_BUCKETS = 1 << 31
MAX_LIST_LENGTH = 100_000
MAX_BINS = 1_000_000
MAX_EMBEDDING_DIM = 65_536
MAX_SAMPLE_VALUES = 1 << 27  # product of data.shape; 1 GiB as float64

MAX_CLASSES = 10_000
MAX_LABEL_BYTES = 10_000
MAX_CATEGORY_BYTES = 4 << 20
MAX_VOCABULARY_BYTES = 256 << 20  # all columns together; the model's JSON can be four times larger
MAX_RECORD_BYTES = 128 << 20  # one CSV row or JSON value


def check_limit(key: str, value: int, limit: int) -> None:
    """Raise ConfigError, naming the setting `key`, if `value` exceeds `limit`."""
    if value > limit:
        raise ConfigError(f"{key} must be at most {limit:,}; got {value:,}. See docs/limits.md.")
