"""Compare the simulator with published benchmarks. Unpublished link parameters are marked as assumed."""

from __future__ import annotations

import pytest

from sparkdl.comm.cost import LinkCost
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel
from sparkdl.simulate.run import simulate
from sparkdl.simulate.server import SimulatedServers
from sparkdl.simulate.synchronous import SimulatedAllReduce

PARAMETERS = {
    "AlexNet": 61.0e6,
    "GoogLeNet": 13.4e6,
    "InceptionV3": 23.8e6,
    "ResNet-50": 25.6e6,
    "ResNet-152": 60.2e6,
    "VGG-16": 138.4e6,
}
ROCE = LinkCost(10e-6, 8 / 25e9, 0)  # 25 Gbit/s; 10 us assumed
PCI_EXPRESS = LinkCost(5e-6, 1 / 10e9, 0)  # assumed
ETHERNET = LinkCost(50e-6, 8 / 10e9, 1e-10)  # 10 Gbit/s; 50 us and sums at 10 GB/s assumed
INFINIBAND = LinkCost(2e-6, 8 / 56e9, 0)  # FDR, assumed


def efficiency(mode: SimulatedStrategy, cluster: Cluster, net: str, seconds: float) -> float:
    """Return the simulated throughput relative to linear scaling."""
    return simulate(mode, cluster, ComputeTimeModel(seconds), 4 * PARAMETERS[net], steps=4).throughput.efficiency


@pytest.mark.long
@pytest.mark.parametrize(
    ("net", "images_per_s", "hosts", "published"),
    [
        ("InceptionV3", 142, 32, 0.90),
        ("InceptionV3", 142, 128, 0.90),
        ("VGG-16", 154, 32, 0.79),
        ("VGG-16", 154, 128, 0.68),
    ],
)
def test_ring_efficiency_matches_horovod(net: str, images_per_s: float, hosts: int, published: float) -> None:
    """Horovod's README of 2017 (128 GPUs) and docs/benchmarks.md (512): hosts of four Pascal GPUs, 64 images on each.

    The speed of one is TensorFlow's for a P100 (docs_src/performance/benchmarks.md, 2017). Horovod sends gradients in
    buffers of 64 MB during the backward pass.
    """
    cluster = Cluster(4 * hosts, ROCE, 4, PCI_EXPRESS)
    result = efficiency(SimulatedAllReduce("ring", 64 << 20), cluster, net, 64 / images_per_s)
    assert result == pytest.approx(published, abs=0.04)


@pytest.mark.parametrize(
    ("net", "images", "servers", "alone", "together"),
    [("InceptionV3", 64, 6, 229, 1783), ("ResNet-50", 64, 8, 378, 2744), ("ResNet-152", 32, 4, 146, 981)],
)
def test_parameter_server_efficiency_is_close_to_tensorflow(
    net: str, images: int, servers: int, alone: float, together: float
) -> None:
    """TensorFlow's benchmarks of May 2017: images/s of one and of eight EC2 p2.8xlarge, of 8 GPUs and 10 Gbit/s each.

    TensorFlow pushes gradients during the backward pass and ours do afterwards, so they are somewhat slower.
    """
    mode = SimulatedServers("bsp", servers=servers, colocated=True)
    result = efficiency(mode, Cluster(8, ETHERNET), net, 8 * images / alone)
    published = together / 8 / alone
    assert published - 0.1 < result < published + 0.01


@pytest.mark.parametrize(
    ("net", "seconds", "nodes"),
    [
        ("AlexNet", 2.0, 30),
        ("AlexNet", 0.9, 14),
        ("AlexNet", 0.6, 10),
        ("AlexNet", 0.2, 4),
        ("GoogLeNet", 1.3, 85),
        ("GoogLeNet", 0.36, 25),
        ("GoogLeNet", 0.32, 22),
    ],
)
def test_communication_overtakes_compute_at_the_analytic_node_count(net: str, seconds: float, nodes: int) -> None:
    """The single-node batch times T are from Keuper and Pfreundt 2016 (arXiv:1609.06870), table I.

    The expected count is the smallest n for which a ring allreduce of B bytes takes longer than the shared batch:
    2 (n - 1) (alpha + beta B / n) > T / n.
    """
    before, at = (
        efficiency(SimulatedAllReduce("ring"), Cluster(n, INFINIBAND), net, seconds / n) for n in (nodes - 1, nodes)
    )
    assert before > 0.5 > at
