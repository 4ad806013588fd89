"""Materialization of Spark DataFrames as shards on the executors."""
