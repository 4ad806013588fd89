"""Entry point for spark-submit. Takes the same arguments as `sparkdl plan`."""

import sys

from sparkdl.__main__ import main

if __name__ == "__main__":
    sys.exit(main(["plan", *sys.argv[1:]]))
