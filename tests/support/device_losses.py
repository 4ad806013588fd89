"""Running a function of outputs, targets and sample weights on a device, and batches for the applications' losses."""

from sparkdl import nn
from sparkdl.apps.anomalies.network import DenoisingLoss
from sparkdl.apps.forecasting.loss import MISSING, ForecastLoss
from sparkdl.device.passes import Pass, upload_arrays
from tests.support.devices import DEVICE, torch

FORECAST_LOSS = ForecastLoss(weights=(0.5, 0.2, 0.2, 0.1))
DENOISING_LOSS = DenoisingLoss((0, 2, 2), (2, 4, 2), prior=0.3, detects=True)


def run_batch(function, z, y, w, device=DEVICE):
    """Return `function(z, y, w, c)` of the uploaded arrays, and the `Pass` c."""
    tensors = upload_arrays((z, y, w), device)
    c = Pass(device, tensors[0].dtype, nn.Ctx(True))
    return function(*tensors, c), c


def assert_stays_on_device(function, z, y, w):
    """Fail if a function reads a tensor, which neither a CUDA graph nor the device "meta" allows."""
    if DEVICE.type == "cpu":
        run_batch(function, z, y, w, torch.device("meta"))
        return
    _, c = run_batch(function, z, y, w)
    tensors = upload_arrays((z, y, w), DEVICE)
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        function(*tensors, c)


def draw_forecasts(rng, rows, *, has_simple=True):
    """Return outputs and targets for 4 steps, with gaps, a window without values, and constant windows."""
    y = rng.standard_normal((rows, 16 if has_simple else 7))
    y[:, :4][rng.random((rows, 4)) < 0.3] = MISSING
    y[0, :4] = MISSING
    y[:, -3:] = rng.random((rows, 3)) * (rng.random((rows, 3)) < 0.8)
    return rng.standard_normal((rows, 3, 4)), y


def draw_denoised(rng, rows):
    """Return outputs and targets for `DENOISING_LOSS`."""
    z = 2 * rng.standard_normal((rows, 23))
    z[:, 14:17] = rng.integers(DENOISING_LOSS.counts, size=(rows, 3))
    z[:, 20:] /= 4
    return z, rng.integers(0, 2, (rows, 1)).astype(float)
