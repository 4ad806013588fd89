"""The weights and the optimizer state on a device, while the host's `TrainState` has lent them."""

from __future__ import annotations

import torch

from sparkdl._base.typing import Array
from sparkdl.device.passes import upload
from sparkdl.train.state import TrainState
from sparkdl.train.weight_average import LAST_STEP, refresh_lag


class DeviceState:
    """A copy of a run's vectors that keeps its addresses, as graphs require.

    Attributes:
        params: The flat parameter vector.
        slots: The optimizer state and the lag of the weight average, by name.
    """

    def __init__(self, run: TrainState, device: torch.device, ema_decay: float | None) -> None:
        self._run = run
        self._ema_decay = ema_decay
        self.params = upload(run.params, device)
        slots = {name: slot for name, slot in run.opt_state.items() if name != LAST_STEP}
        self.slots = {name: torch.empty_like(torch.from_numpy(slot), device=device) for name, slot in slots.items()}

    def borrow(self) -> None:
        """Upload what the host has read since the last call, and may have changed. The device is then its owner."""
        run = self._run
        if not run.is_lent("params"):
            self.params.copy_(torch.from_numpy(run.params))
            run.lend("params", self._download_params)
        if not run.is_lent("opt_state"):
            if self._ema_decay:
                refresh_lag(run.opt_state, run.step, self._ema_decay)  # the device decays all rows in every step
            for name, slot in self.slots.items():
                slot.copy_(torch.from_numpy(run.opt_state[name]))
            run.lend("opt_state", self._download_slots)

    def _download_params(self, params: Array) -> None:
        torch.from_numpy(params).copy_(self.params)

    def _download_slots(self, state: dict[str, Array]) -> None:
        for name, slot in self.slots.items():
            torch.from_numpy(state[name]).copy_(slot)
        if LAST_STEP in state and self._ema_decay:
            state[LAST_STEP].fill(self._run.step)
