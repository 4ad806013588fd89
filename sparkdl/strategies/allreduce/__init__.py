"""Synchronous data parallelism by allreduce."""
