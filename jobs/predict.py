"""Entry point for spark-submit. Takes the same arguments as `sparkdl predict`."""

import sys

from sparkdl.__main__ import main

if __name__ == "__main__":
    sys.exit(main(["predict", *sys.argv[1:]]))
