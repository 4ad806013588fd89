"""Size limits on configuration and data. docs/troubleshooting.md lists them for users.

The limits are far above ordinary use. They turn a typo or a corrupt file into an immediate error instead of an
out-of-memory crash.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sparkdl._base.resources import available_memory, measure_process_headroom
from sparkdl.errors import ConfigError, SparkdlError

MIN_CHECKED_BYTES = 1 << 28  # less is never refused, which spares the measurement of free memory
MAX_INTEGER = (1 << 63) - 1  # of any size that reaches NumPy or Arrow
MAX_CONFIG_BYTES = 16 << 20
MAX_CONFIG_DEPTH = 64  # nested TOML tables and arrays
MAX_VIRTUAL_WORKERS = 65_536
MAX_WORKERS = 65_536
MAX_PARAMETERS = 1 << 38  # of one model; 1 TiB as float32
MAX_BLOCKS = 1_000  # repeated blocks of a zoo model, or stacked recurrent layers
MAX_TRIALS = 1_000_000
MAX_RUNGS = 32
MAX_BAGS = 10_000
MAX_REPEATS = 100_000  # random permutations of an attribution, or shuffles of one feature
MAX_SIMULATED_STEPS = 1_000_000
MAX_HISTOGRAM_BINS = 1 << 24

MAX_HASH_BUCKETS = 1 << 31
MAX_LIST_LENGTH = 100_000
MAX_BINS = 1_000_000
MAX_EMBEDDING_DIM = 65_536
MAX_SAMPLE_VALUES = 1 << 27  # product of data.shape; 1 GiB as float64
MAX_RESIZED_SIDE = 4_096  # of a square with as many pixels as an image may be resized to
MAX_FILE_PIXELS = 89_478_485  # of an image file, above which Pillow warns of a decompression bomb
MAX_JPEG_PIXELS = 2 * MAX_FILE_PIXELS  # above which Pillow refuses any file; cameras exceed the lower limit

MAX_CLASSES = 10_000
MAX_LABEL_BYTES = 10_000
MAX_CATEGORY_BYTES = 4 << 20
MAX_VOCABULARY_BYTES = 256 << 20  # all columns together; the model's JSON can be four times larger
MAX_RECORD_BYTES = 128 << 20  # one CSV row or JSON value


class OutOfMemoryError(SparkdlError, MemoryError):
    """A memory allocation has failed. It is not a ValueError, so it is never mistaken for an invalid row."""


@contextmanager
def explain_memory_error(action: str) -> Iterator[None]:
    """Convert a MemoryError in the `with` block to an OutOfMemoryError whose message names `action`."""
    try:
        yield
    except MemoryError as error:
        raise OutOfMemoryError(
            f"Cannot allocate memory to {action}. Give the process more memory, or use fewer workers per host."
        ) from error


def check_limit(key: str, value: int, limit: int, *, lowest: int | None = None) -> None:
    """Raise ConfigError, naming the setting `key`, if `value` exceeds `limit` or is below `lowest`."""
    if lowest is not None and value < lowest:
        raise ConfigError(f"{key} must be at least {lowest}; got {value:,}.")
    if value > limit:
        raise ConfigError(f"{key} must be at most {limit:,}; got {value:,}. See docs/troubleshooting.md.")


def check_memory(needed: int, purpose: str, remedy: str) -> None:
    """Raise ConfigError unless this process can allocate `needed` bytes.

    `needed` must be a lower bound, so that nothing is refused that could run. `purpose` names the settings and their
    values, and `remedy` ends the message.
    """
    if needed >= MIN_CHECKED_BYTES and needed > (free := measure_free_memory()):
        problem = f"{purpose} needs at least {format_bytes(needed)} of memory, but {format_bytes(free)} is available."
        raise ConfigError(f"{problem} {remedy}")


def measure_free_memory() -> int:
    """Return the bytes that this process can still allocate, or MAX_INTEGER if the platform does not report them."""
    with suppress(OSError, KeyError):
        return min(available_memory(), measure_process_headroom())
    return MAX_INTEGER


def format_bytes(size: int) -> str:
    """Format a size in GB or MB."""
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{size / 1e6:,.1f} MB"
