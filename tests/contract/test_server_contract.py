"""Compare parameter servers with equivalent strategies, and test invalid configurations."""

from __future__ import annotations

import functools
import threading
import time
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from test_averaging_contract import train
from test_free_contract import Base

from sparkdl import Callback, CheckpointPlan, TrainedModel, nn
from sparkdl.comm.compress import Float16, PowerSGD
from sparkdl.errors import ConfigError
from sparkdl.optim import LAMB, SGD, Adam, Clip, OnPlateau
from sparkdl.strategies import AllReduce, ModelAveraging, ParameterServer
from tests.contract.rotation import in_rotation
from tests.support.reference import blobs, mlp

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


@in_rotation(optimizer=[SGD(0.1, 0.9), Adam(0.01), LAMB(0.01)], servers=[1, 3, 2])
def test_bsp_equals_allreduce(servers: int, optimizer: Any) -> None:
    net = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.Tanh(), nn.Dense(3)))
    given: dict[str, Any] = {
        "optimizer": optimizer,
        "schedule": OnPlateau("loss", patience=1, min_delta=0.2),
        "net": net,
    }
    given |= {"training": {"epochs": 4}, "net": net}
    served = train(blobs(96), ParameterServer("bsp", servers=servers), **given)
    reduced = train(blobs(96), AllReduce(), **given)
    np.testing.assert_allclose(served.params, reduced.params, rtol=1e-9, atol=1e-11)
    np.testing.assert_allclose(served.history["loss"], reduced.history["loss"], rtol=1e-9)


@pytest.mark.parametrize("strategy", [ParameterServer("bsp"), ParameterServer("bsp", update_on="workers", window=3)])
@pytest.mark.parametrize("workers", [2, 5])
def test_replication_does_not_change_the_result(strategy: ParameterServer, workers: int) -> None:
    net = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.Tanh(), nn.Dense(3)))
    plain, copied = (
        train(blobs(96), replace(strategy, replicate=r), workers, optimizer=Adam(0.01), net=net) for r in (False, True)
    )
    assert plain.params.tobytes() == copied.params.tobytes()


def test_zero_staleness_equals_bsp() -> None:
    bsp, ssp = (train(blobs(96), ParameterServer(c, staleness=0), 5, optimizer=Adam(0.01)) for c in ("bsp", "ssp"))
    assert bsp.params.tobytes() == ssp.params.tobytes()


@pytest.mark.parametrize("window", [1, 3, 10**6])
def test_bsp_windows_equal_model_averaging(window: int) -> None:
    """Windows end at epoch boundaries. The averaging period here does too, or spans both epochs."""
    table, training = blobs(96), {"epochs": 1}
    served = train(table, ParameterServer("bsp", update_on="workers", window=window), training=training)
    averaged = train(table, ModelAveraging(window), training=training)
    np.testing.assert_allclose(served.params, averaged.params, rtol=0, atol=1e-12)


@functools.cache
def clip_with_allreduce(clip: Clip) -> TrainedModel:
    return train(blobs(96), AllReduce(), training={"clip": clip})


@in_rotation(
    rounds=2,
    settings=[{}, {"servers": 1}, {"compressor": Float16()}, {"replicate": True}],
    clip=[pytest.param(clip, id=repr(clip)) for clip in (Clip(norm=0.1), Clip(value=0.02), Clip(value=0.05, norm=0.1))],
)
def test_servers_clip_the_gradient_of_all_workers(clip: Clip, settings: dict[str, Any]) -> None:
    served = train(blobs(96), ParameterServer("bsp", **settings), training={"clip": clip})
    reduced = clip_with_allreduce(clip)
    atol = 1e-3 if "compressor" in settings else 1e-12
    np.testing.assert_allclose(served.params, reduced.params, rtol=0, atol=atol)


def test_pushes_are_compressed() -> None:
    given: dict[str, Any] = {"training": {"epochs": 6}, "net": mlp(64)}  # more numbers than there are headers
    plain = train(blobs(200), ParameterServer("bsp", factors=False), **given)
    for compressor in (Float16(), PowerSGD(2)):
        short = train(blobs(200), ParameterServer("bsp", compressor=compressor), **given)
        assert short.history["sent_mb"][-1] < plain.history["sent_mb"][-1], compressor
        assert abs(short.history["loss"][-1] - plain.history["loss"][-1]) < 0.05, compressor


class Naps(Base):
    """Makes the first thread a straggler that sleeps longer than the others need for all their minibatches."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.first = seconds, 0

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        self.first = self.first or threading.get_ident()
        if self.first == threading.get_ident() and ctx.train:
            time.sleep(self.seconds)
        return x, None


def test_backup_worker_does_not_block_the_others() -> None:
    """The straggler's late push is dropped, and it rejoins at the current clock."""
    net = nn.Sequential((Naps(0.1), *mlp().layers))
    model = train(blobs(192), ParameterServer("bsp", backup=1), 4, net=net)
    assert model.history["step"] == [12, 24]
    assert sum(model.history["pushes_dropped"]) > 0


def test_stragglers_synchronize_for_checkpoints(tmp_path: Any) -> None:
    net = nn.Sequential((Naps(0.01), *mlp().layers))
    plan = CheckpointPlan(str(tmp_path), every_steps=5)
    model = train(blobs(192), ParameterServer("bsp", backup=2), 4, net=net, checkpoints=plan)
    assert model.history["step"] == [12, 24]


def test_skipped_gradients_leave_the_weights_as_they_are() -> None:
    class Breaks(Base):
        def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
            return x * (np.inf if ctx.train else 1.0), None

    given: dict[str, Any] = {"net": nn.Sequential((Breaks(), *mlp().layers)), "training": {"on_nonfinite": "skip"}}
    for strategy in (ParameterServer("bsp"), ParameterServer("async")):
        model = train(blobs(48), strategy, **given)
        first = train(blobs(48), AllReduce(), **given)
        assert np.array_equal(model.params, first.params)


class Fails(Callback):
    """A callback that raises an error on the driver."""

    def epoch_end(self, run: Any, record: Any) -> None:
        raise RuntimeError("a callback says no")


def test_a_callback_that_fails_ends_workers_that_wait() -> None:
    with pytest.raises(RuntimeError, match="a callback says no"):
        train(blobs(48), ParameterServer("ssp"), callbacks=[Fails()])


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"consistency": "bulk"}, "consistency must be one of 'bsp', 'ssp', 'async'"),
        ({"window": 2}, 'window > 1 .* update_on="workers"'),
        ({"backup": 1}, 'backup with a consistency other than "bsp"'),
        ({"damping": "half"}, "damping must be one of 'staleness', 'workers', 'none'"),
    ],
)
def test_incompatible_options_are_rejected(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        ParameterServer(**settings)


def test_more_servers_than_workers_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"strategy\.servers must not exceed the 3 workers; got 4"):
        train(blobs(48), ParameterServer(servers=4))
    with pytest.raises(ConfigError, match=r"strategy\.replicate requires at least two servers"):
        train(blobs(48), ParameterServer(servers=1, replicate=True))
    with pytest.raises(ConfigError, match=r"strategy\.backup must be less than the 3 workers"):
        train(blobs(48), ParameterServer("bsp", backup=3))
