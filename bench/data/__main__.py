"""Download public files and convert them to the data sets of the benchmarks.

    python -m bench.data                     # everything
    python -m bench.data deep/cifar large    # one data set, and a folder of them
    python -m bench.data --list large        # the source files, to download them by hand

The data goes to $SPARKDL_DATA, or else to `datasets` in the repository. A data set that exists is only checked.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.data.catalog import select_datasets
from bench.data.errors import PreparationError
from bench.data.folder import get_data_folder
from bench.data.prepare import prepare


def main(argv: Sequence[str] | None = None) -> int:
    """Prepare the selected data sets, and return the exit code. One failure does not stop the others."""
    folder = get_data_folder()
    parser = argparse.ArgumentParser(
        "python -m bench.data", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="data sets or their folders; all by default")
    parser.add_argument("--list", action="store_true", help="only print each data set's rows and source files")
    parser.add_argument("--downloads", type=Path, default=folder / "downloads", help="folder of the source files")
    parser.add_argument("--offline", action="store_true", help="fail instead of downloading a missing file")
    args = parser.parse_args(argv)
    try:
        datasets = select_datasets(args.names)
    except PreparationError as error:
        parser.error(str(error))
    failed = []
    for dataset in datasets:
        if args.list:
            print(f"{dataset.name}: {dataset.rows:,} rows")
            for source in dataset.sources:
                print(f"    {args.downloads / source.name} from {source.url}")
            continue
        try:
            prepare(dataset, folder, args.downloads, offline=args.offline)
        except (PreparationError, OSError) as error:
            print(f"{dataset.name}: {error}", file=sys.stderr)
            failed.append(dataset.name)
        except ModuleNotFoundError as error:
            print(
                f"{dataset.name} needs {error.name}. Run `pip install -c constraints.txt -r bench/requirements.txt`.",
                file=sys.stderr,
            )
            failed.append(dataset.name)
        else:
            print(f"{folder / dataset.path}: {dataset.rows:,} rows", flush=True)
    if failed:
        print(f"not prepared: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
