"""The structure of a bagged `tabular` network: independent copies side by side, whose members are averaged."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Concat, Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.batch_ensemble import MemberDense
from sparkdl.nn.layers.shape import Reshape

BAG_PREFIX = re.compile(r"^concat_0/sequential_\d+/(?=table_embedding_0/|graph_0/|members_1/|(?:member_)?dense_\d+/)")


def join_bags(net: Layer, bags: int, in_shape: Shape) -> Sequential:
    """Join copies of a network with the output (members, C) into one with the output (members * bags, C)."""
    members, outputs = net.out_shape(in_shape)
    return Sequential((Concat((net,) * bags), Reshape((members * bags, outputs))))


def get_first_bag(net: Layer) -> Layer:
    """Return the first copy in a network from `join_bags`. Return any other network unchanged."""
    match net:
        case Sequential(layers=(Concat(branches=(Sequential(layers=(*_, MemberDense())) as first, *_)), Reshape())):
            return first
    return net


def name_bag_parameter(bag: int, name: str) -> str:
    """Return the name that a copy's parameter has in the joined network."""
    return f"concat_0/sequential_{bag}/{name}"


def count_bags(parameter_names: Iterable[str]) -> int:
    """Return the number of copies in the network that has these parameters, or 1 if the network is not bagged."""
    return len({match[0] for name in parameter_names if (match := BAG_PREFIX.match(name))}) or 1


def infer_tabular_arguments(weights: Collection[str]) -> dict[str, float]:
    """Return the arguments of `zoo.tabular` that the names of its weights imply. Other names give none."""
    names = {BAG_PREFIX.sub("", name) for name in weights}
    arguments: dict[str, float] = {"bags": bags} if (bags := count_bags(weights)) > 1 else {}
    if "members_1/r" in names:
        arguments["frequency_scale"] = float(any(name.endswith("/numbers/f") for name in names))
    return arguments
