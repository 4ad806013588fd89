"""Functions from source files to the rows of a data set."""
