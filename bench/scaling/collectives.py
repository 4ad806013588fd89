"""Compare sparkdl's allreduce over TCP and shared memory with Gloo and MPI, on one machine.

    python -m bench.scaling.collectives [--ranks 2 4] [--channels tcp shm] [--algorithms all] [--mpi PYTHON]
        [--json FILE]
    python -m bench.scaling.collectives --throttle 1gbit 100mbit [--ranks 2 4]

Every implementation sums the same float32 vectors with one thread per rank. sparkdl and Gloo (torch.distributed, over
loopback TCP) alternate in the same processes; MPI runs afterwards, also over loopback TCP. One loop times them all: a
round is a barrier and a batch of consecutive calls (one call for large vectors and on throttled links). Each time is
the slowest rank's mean per call, as a median over the rounds. A ratio above 1 favors sparkdl.

`--algorithms` times individual sparkdl algorithms beside the automatic choice; "zeros" is shared-memory allreduce on a
vector from `AllReducer.allocate_shared_zeros`. `--throttle` times all algorithms between network namespaces with the
given link rates (needs root). When all are timed, the report names the fastest and the automatic choice's slowdown
relative to it.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, NamedTuple

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np

from bench.scaling._file_rendezvous import make_file_allgather
from bench.support.report import Row, arguments, report
from bench.support.throttled_hosts import CIDR, INTERFACE, throttled_hosts

NBYTES = (1 << 10, 8 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20, 10**7, 32 << 20, 10**8)
FEW_NBYTES = (1 << 10, 8 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20)
MIN_ROUNDS, MAX_ROUNDS = 9, 40
MIN_THROTTLED_ROUNDS = 4  # throttled links have little noise
MAX_BATCH_CALLS, MAX_BATCH_BYTES = 200, 4 << 20  # one short call would mostly time the skew after the barrier

LOOPBACK = ("tcp", "shm")
RIVALS = ("ours", "zeros", "gloo", "mpi")  # whatever else is timed is one of our algorithms

Run = Callable[[Any], object]  # allreduce of one vector, in place


class Place(NamedTuple):
    """A worker's rank and group configuration."""

    channel: str  # tcp, shm, mpi or the rate of a link
    rank: int
    size: int
    folder: str
    secret: str


class Synchronizer(NamedTuple):
    """The untimed collectives with which the ranks start a round and agree on its times."""

    barrier: Callable[[], object]
    allreduce_max: Run


class Report(NamedTuple):
    """Rank 0's measurements for one vector size."""

    nbytes: int
    chosen: str
    tuned_s: float
    seconds: dict[str, float]
    best: str = ""  # fastest sparkdl algorithm, if several were timed
    ratio: float = 1.0  # time of the automatic choice / time of the fastest


def main() -> None:
    """Run the selected comparisons, and print a table for each and a summary."""
    args = _arguments()
    if args.worker:
        place = Place(*json.loads(args.worker))
        (_work_mpi if place.channel == "mpi" else _work)(args, place)
        return
    contests: dict[tuple[int, str], list[Report]] = {}
    for size in args.ranks:
        for channel in args.throttle or args.channels:
            contests[size, channel] = _contest(args, size, channel)
        if "tcp" in args.channels and not args.throttle:
            _add_mpi(contests[size, "tcp"], _mpi(args, size))
    rows = [row for (size, channel), reports in contests.items() for row in _rows(size, channel, reports)]
    print()
    report(rows, args.json)
    _print_means(rows)


def _arguments() -> argparse.Namespace:
    parser = arguments(__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--channels", nargs="+", choices=("tcp", "shm"), default=["tcp", "shm"])
    parser.add_argument("--throttle", nargs="+", default=[], metavar="RATE", help="link rates in tc syntax")
    parser.add_argument("--nbytes", type=int, nargs="+")
    parser.add_argument("--algorithms", nargs="+", default=[], help="algorithm names, or all")
    parser.add_argument("--seconds", type=float, default=1.0, help="time budget of the slowest implementation per size")
    parser.add_argument(
        "--mpi", type=Path, default=Path(sys.executable), help="a Python with mpi4py, mpiexec beside it"
    )
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.nbytes = args.nbytes or list(FEW_NBYTES if args.throttle else NBYTES)
    args.algorithms = ["all"] if args.throttle else args.algorithms
    return args


# ---- one process per rank


def _work(args: argparse.Namespace, place: Place) -> None:
    """Run one rank: join the group, then time every implementation at every vector size."""
    from sparkdl.comm import TransportOptions, allreduce, barrier
    from sparkdl.comm.chooser import AllReducer
    from sparkdl.comm.rendezvous import connect

    cidr = "127.0.0.0/8" if place.channel in LOOPBACK else CIDR
    options = TransportOptions(shared_memory=place.channel == "shm", cidr=cidr)
    gather = make_file_allgather(Path(place.folder), place.rank, place.size)
    secret = bytes.fromhex(place.secret)
    with connect(place.rank, place.size, gather, secret, job_id="bench", options=options) as t, _gloo(place) as gloo:
        start = time.perf_counter()
        reducer = AllReducer(t, reproducible=not args.algorithms)  # training defaults to reproducible algorithms
        tuned_s = time.perf_counter() - start
        contestants: dict[str, Run] = {"ours": reducer.allreduce}
        if place.channel == "shm":
            common = reducer.allocate_shared_zeros(max(args.nbytes) // 4)
            contestants["zeros"] = lambda vec: reducer.allreduce(common[: vec.size])
        known = [name for name in reducer.schedules if name != "shared" or place.channel == "shm"]
        for name in known if args.algorithms == ["all"] else args.algorithms:
            contestants[name] = lambda vec, name=name: allreduce(t, vec, "sum", reducer.schedules[name])
        contestants |= gloo
        sync = Synchronizer(lambda: barrier(t), lambda vec: allreduce(t, vec, "max", "tree"))
        for nbytes in args.nbytes:
            laps = _time_rounds(sync, contestants, nbytes, args.seconds, throttled=place.channel not in LOOPBACK)
            if place.rank == 0:
                chosen = reducer.get_algorithm_for_size(nbytes).algorithm
                seconds = {name: median(of) for name, of in laps.items()}
                print(json.dumps(Report(nbytes, chosen, tuned_s, seconds, *_best(laps, chosen))), flush=True)


def _best(laps: dict[str, list[float]], chosen: str) -> tuple[str, float]:
    """Return the fastest sparkdl algorithm and the automatic choice's slowdown relative to it.

    Even rounds select the fastest and odd rounds measure the slowdown, which avoids selection bias.
    """
    ours = {name: of for name, of in laps.items() if name not in RIVALS}
    if chosen not in ours:
        return "", 1.0
    best = min(ours, key=lambda name: median(ours[name][::2]))
    return best, median(ours[chosen][1::2]) / median(ours[best][1::2])


def _time_rounds(
    sync: Synchronizer, contestants: dict[str, Run], nbytes: int, budget_s: float, *, throttled: bool
) -> dict[str, list[float]]:
    """Time all implementations and return the slowest rank's seconds per call in each round.

    The order changes every round, so that no implementation always runs after the same one.
    """
    least = MIN_THROTTLED_ROUNDS if throttled else MIN_ROUNDS
    calls = 1 if throttled else int(np.clip(MAX_BATCH_BYTES // max(1, nbytes), 1, MAX_BATCH_CALLS))
    vec = np.zeros(nbytes // 4, np.float32)
    runs, laps = list(contestants.values()), []
    rounds = 1
    while len(laps) < rounds + 1:  # the first is a warm-up
        laps.append(np.zeros(len(contestants)))
        for at in np.random.default_rng(len(laps)).permutation(len(contestants)):
            sync.barrier()
            start = time.perf_counter()
            for _ in range(calls):
                runs[at](vec)
            laps[-1][at] = time.perf_counter() - start
        sync.allreduce_max(laps[-1])
        if len(laps) == 2:
            rounds = int(np.clip(budget_s / max(laps[1]), least, MAX_ROUNDS))
    return dict(zip(contestants, (np.transpose(laps[1:]) / calls).tolist(), strict=True))


@contextlib.contextmanager
def _gloo(place: Place) -> Iterator[dict[str, Run]]:
    """torch.distributed's allreduce."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if place.channel in LOOPBACK else INTERFACE
    rendezvous = f"file://{place.folder}/gloo"
    dist.init_process_group("gloo", init_method=rendezvous, rank=place.rank, world_size=place.size)
    yield {"gloo": lambda vec: dist.all_reduce(torch.from_numpy(vec))}
    dist.destroy_process_group()


def _work_mpi(args: argparse.Namespace, place: Place) -> None:
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    sync = Synchronizer(comm.Barrier, lambda vec: comm.Allreduce(MPI.IN_PLACE, vec, MPI.MAX))
    contestants: dict[str, Run] = {"mpi": partial(comm.Allreduce, MPI.IN_PLACE)}
    for nbytes in args.nbytes:
        laps = _time_rounds(sync, contestants, nbytes, args.seconds, throttled=False)
        if comm.rank == 0:
            print(json.dumps(Report(nbytes, "", 0.0, {"mpi": median(laps["mpi"])})), flush=True)


# ---- comparisons


def _contest(args: argparse.Namespace, size: int, channel: str) -> list[Report]:
    """Launch the workers of one comparison and print rank 0's reports as they arrive."""
    reports: list[Report] = []
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as started:
        secret = secrets.token_hex(16)
        workers = []
        networks = [] if channel in LOOPBACK else started.enter_context(throttled_hosts(size, channel))
        for rank in range(size):
            command = _command(args, Place(channel, rank, size, folder, secret))
            command = ["ip", "netns", "exec", networks[rank], *command] if networks else command
            workers.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            started.callback(workers[-1].communicate)
            started.callback(workers[-1].kill)
        assert workers[0].stdout is not None
        for line in workers[0].stdout:
            reports.append(Report(*json.loads(line)))
            _print_line(size, channel, reports[-1], len(reports) == 1)
        codes = [worker.wait(60) for worker in workers]
        if any(codes):
            raise SystemExit(f"{size} ranks over {channel}: a worker failed")
    return reports


def _command(args: argparse.Namespace, place: Place) -> list[str]:
    passed = ["--nbytes", *map(str, args.nbytes), "--seconds", str(args.seconds)]
    if args.algorithms:
        passed += ["--algorithms", *args.algorithms]
    return [sys.executable, "-m", __spec__.name, *passed, "--worker", json.dumps(place)]


def _mpi(args: argparse.Namespace, size: int) -> dict[int, float]:
    """Return the seconds of MPI over TCP by vector size."""
    launcher = args.mpi.with_name("mpiexec")
    probe = [args.mpi, "-c", "import mpi4py"]
    if not launcher.exists() or subprocess.run(probe, stderr=subprocess.DEVNULL, check=False).returncode:
        sys.exit(f"--mpi needs mpi4py, and mpiexec beside it; got {args.mpi}. Install bench/requirements.txt.")
    # For MPICH and Open MPI: use sockets instead of shared memory, and allow oversubscription.
    env = os.environ | {
        "MPIR_CVAR_NOLOCAL": "1",
        "FI_PROVIDER": "tcp",
        "UCX_TLS": "tcp,self",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "OMPI_MCA_btl": "tcp,self",
        "OMPI_MCA_pml": "ob1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }
    _, *worker = _command(args, Place("mpi", 0, size, "", ""))
    command = [launcher, "-n", str(size), args.mpi, *worker]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode:
        sys.exit(f"MPI failed on {size} ranks: {done.stderr.strip()[-300:]}")
    reports = [Report(*json.loads(line)) for line in done.stdout.splitlines() if line.startswith("[")]
    return {r.nbytes: r.seconds["mpi"] for r in reports}


def _add_mpi(reports: list[Report], seconds: dict[int, float]) -> None:
    for r in reports:
        if r.nbytes in seconds:
            r.seconds["mpi"] = seconds[r.nbytes]


def _rows(size: int, channel: str, reports: list[Report]) -> Iterator[Row]:
    for r in reports:
        for rival, theirs in r.seconds.items():
            if rival != "ours":
                name = f"{rival}: {size} ranks, {channel}, {_length(r.nbytes)}"
                yield Row.less_is_better(name, 1e3 * r.seconds["ours"], 1e3 * theirs, "ms")


def _print_line(size: int, channel: str, r: Report, first: bool) -> None:
    if first:
        print(f"\n{size} ranks over {channel}, ms; the chooser took {r.tuned_s:.2f} s")
        print(f"{'':>9} {'chosen':<20}" + "".join(f"{name[:12]:>13}" for name in r.seconds))
    times = "".join(f"{1e3 * s:13.3f}" for s in r.seconds.values())
    verdict = f"  best {r.best}, {r.ratio:.2f}" if r.best else ""
    print(f"{_length(r.nbytes):>9} {r.chosen:<20}{times}{verdict}", flush=True)


def _print_means(rows: list[Row]) -> None:
    print("\ngeometric mean and minimum of the ratios")
    kinds: dict[str, list[float]] = {}
    for row in rows:
        kinds.setdefault(row.name.rpartition(",")[0], []).append(row.ratio)
    for kind, ratios in kinds.items():
        print(f"  {kind:<40} {geometric_mean(ratios):7.2f} {min(ratios):7.2f}")


def _length(nbytes: int) -> str:
    for unit, scale in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if nbytes % scale == 0:
            return f"{nbytes // scale} {unit}"
    return f"{nbytes / 1e6:g} MB"


if __name__ == "__main__":
    main()
