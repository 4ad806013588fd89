"""The file descriptors that connections need, and the error for a limit that is too low."""

from __future__ import annotations

import resource
from contextlib import suppress

from sparkdl._base.resources import count_open_descriptors, get_descriptor_limits, is_out_of_descriptors
from sparkdl.errors import ConfigError

SPARE = 24  # for listeners, selectors, shard files, checkpoints and imports
REMEDY = "raise `ulimit -n` (LimitNOFILE under systemd) where Spark or the job is started, or use fewer workers"


class DescriptorLimitError(ConfigError):
    """A process may not open as many files and sockets as it needs. A restart would not help."""


def count_rank_descriptors(size: int, streams: int = 1, peers: int | None = None) -> int:
    """Return the descriptors with which one of `size` ranks connects to `peers` others.

    By default, count the peers of the logarithmic collectives: two per doubling for the barrier, and two more for the
    butterflies within and between hosts. Each takes a heartbeat socket, and either `streams` data sockets or a
    shared-memory mapping and a pipe.
    """
    if peers is None:
        peers = min(size - 1, 4 * (size - 1).bit_length())
    return peers * (1 + max(2, streams))


def reserve_descriptors(who: str, needed: int, wanted: int = 0) -> None:
    """Make sure that this process can open `needed` more descriptors, and `wanted` more if its hard limit allows.

    Raises:
        DescriptorLimitError: If the soft limit cannot be raised far enough. The message begins with `who`.
    """
    base = count_open_descriptors() + SPARE
    soft, hard = get_descriptor_limits()
    if soft < base + max(needed, wanted):
        # Twice the estimate leaves room for further process groups.
        raised = min(hard, 2 * (base + max(needed, wanted)))
        with suppress(ValueError, OSError):  # macOS has a ceiling below its hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (raised, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
            soft = raised
    if soft < base + needed:
        raise DescriptorLimitError(
            f"{who} needs {base + needed} file descriptors, but its limit on open files is {soft}; {REMEDY}."
        )


def find_descriptor_error(error: BaseException | None) -> DescriptorLimitError | None:
    """Return the error to show if a lack of descriptors is `error` or among its causes, and otherwise None."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, DescriptorLimitError):
            return error
        if is_out_of_descriptors(error):
            return DescriptorLimitError(
                f"A process ran out of file descriptors ({error}). Its limit on open files is "
                f"{get_descriptor_limits()[0]}; {REMEDY}. The limit of the whole host is fs.file-max."
            )
        error = error.__cause__ or error.__context__
    return None
