"""Data sources for retraining: partitioned folders, Spark tables, SQL queries, and Delta and Iceberg tables."""
