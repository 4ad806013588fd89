"""Generating from token IDs, and drawing tokens from given logits."""

from types import SimpleNamespace

import numpy as np

from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.nn.search import Request, Search
from sparkdl.nn.selection import NUMPY, SinglePaths


def generate_tokens(net, p, prompts, limit, stops):
    request = Request(net, Search(stops=tuple(stops), max_new_tokens=limit), prompts)
    return [answer.tokens for answer in NumpyEngine(net, p).answer(request)]


def create_request(vocabulary, rows=1, **options):
    net = SimpleNamespace(vocabulary=vocabulary, positions=2)
    return Request(net, Search(stops=(), max_new_tokens=1, **options), [[0]] * rows, range(rows))


def draw_tokens(probabilities, count, **options):
    paths = SinglePaths(create_request(len(probabilities), count, **options))
    tokens, *_ = paths.choose(NUMPY, np.log([probabilities] * count), paths.start(np.arange(count)).resize(2))
    return tokens[:, 1]
