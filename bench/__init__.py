"""Benchmarks. Run one from the repository root with `python -m bench.SUBJECT.NAME`."""
