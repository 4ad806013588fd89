"""Read data files into a Spark DataFrame, in the way that a fit reads them."""

from sparkdl.read.spark.files import read_files

__all__ = ["read_files"]
