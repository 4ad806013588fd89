"""Entry point for spark-submit. Takes the same arguments as `sparkdl replay`."""

import sys

from sparkdl.__main__ import main

if __name__ == "__main__":
    sys.exit(main(["replay", *sys.argv[1:]]))
