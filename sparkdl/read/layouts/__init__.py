"""Detection of the folder layouts of image, mask and document datasets, for the readers with and without Spark."""
