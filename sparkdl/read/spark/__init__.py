"""Reading of files and tables as Spark DataFrames, and of DataFrames as Arrow batches."""
