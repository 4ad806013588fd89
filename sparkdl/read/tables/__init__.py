"""Reading of Delta and Iceberg tables with the deltalake and pyiceberg packages, with or without Spark."""
