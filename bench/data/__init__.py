"""Prepare the data of the benchmarks from public files: `python -m bench.data --help`."""
