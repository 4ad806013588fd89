"""Running a fit on its device, and reporting how well it has used the device."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from sparkdl._base.devices import DeviceSlot, get_device_slot, use_device_slot, uses_torch
from sparkdl.api.model import TrainedModel
from sparkdl.train import FitSpec
from sparkdl.train.profiling.usage import ResourceUsage, ResourceUsageByRank


@contextmanager
def claim_devices(fit_spec: FitSpec) -> Iterator[None]:
    """Let a backend give its devices to the jobs of a fit, if the fit uses any, outside the program's PyTorch modes."""
    is_on_device = uses_torch(fit_spec.training.device)
    with use_device_slot(get_device_slot() or DeviceSlot() if is_on_device else None), ExitStack() as stack:
        if is_on_device and (torch := sys.modules.get("torch")):
            stack.enter_context(torch.inference_mode(False))
            for kind in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
                stack.enter_context(torch.autocast(kind, enabled=False))
        yield


def release_device(model: TrainedModel) -> TrainedModel:
    """Return a model that scores with NumPy."""
    return model if model.model.device == "cpu" else replace(model, model=replace(model.model, device="cpu"))


def summarize_devices(usage: ResourceUsageByRank | None) -> dict[str, Any]:
    """Return the "device" section of `model.settings`, with the memory of the fullest device, or nothing."""
    devices = [] if usage is None else list(filter(None, usage.devices))
    if usage is None or not devices:
        return {}
    fullest = max(devices, key=lambda device: device.used_bytes)
    total = ResourceUsage(*usage.spent.sum(axis=0).tolist())
    return {
        "name": fullest.name,
        **({"addresses": [device.address for device in devices]} if fullest.address else {}),
        "precision": ", ".join(sorted({device.precision for device in devices})),
        "used_gb": round(fullest.used_bytes / 1e9, 2),
        "total_gb": round(fullest.total_bytes / 1e9, 2),
        "data_wait_share": round(total.data_s / max(total.data_s + total.compute_s + total.exposed_s, 1e-9), 3),
    }


def format_devices(summary: dict[str, Any]) -> str:
    """Format the result of `summarize_devices` as one line."""
    memory = ", with {used_gb:.1f} of {total_gb:.0f} GB" if summary["total_gb"] else ""
    text = f"trained on {{name}} in {{precision}}{memory}, waiting for data {{data_wait_share:.0%}} of the time"
    return text.format(**summary)
