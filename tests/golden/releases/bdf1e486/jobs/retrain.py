"""Entry point for spark-submit. Takes the same arguments as `sparkdl retrain`."""

import sys

from sparkdl.__main__ import main

if __name__ == "__main__":
    sys.exit(main(["retrain", *sys.argv[1:]]))
