"""Any input as Arrow batches: files, folders, tables, and frames in memory or on Spark."""
