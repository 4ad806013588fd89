"""Entry point for spark-submit. Takes the same arguments as `sparkdl predict`."""

import sys

from sparkdl.__main__ import main

if __name__ == "__main__":
    # For backward compatibility, this script does not infer the output format from the file extension.
    sys.exit(main(["predict", "--output-format", "parquet", *sys.argv[1:]]))
