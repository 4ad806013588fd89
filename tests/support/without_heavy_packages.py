"""A pytest plugin that hides the packages of `.ci/heavy_packages` from the test process.

CI runs the quick tests before it installs those packages. With this plugin, a quick test that needs one also fails in a
development environment that has them.
"""

import sys
from importlib.machinery import PathFinder

HEAVY_PACKAGES = {
    "faiss",
    "jupyterlab",
    "lightning",
    "mlflow",
    "mpi4py",
    "onnxscript",
    "optuna",
    "playwright",
    "pytorch_lightning",
    "sentence_transformers",
    "seqeval",
    "tensorboard",
    "tensorboardX",
    "timm",
    "torch",
    "torchmetrics",
    "torchvision",
    "transformers",
}


class LightPathFinder(PathFinder):
    @classmethod
    def find_spec(cls, fullname, path=None, target=None):
        return None if fullname in HEAVY_PACKAGES else super().find_spec(fullname, path, target)


def pytest_configure():
    sys.meta_path[sys.meta_path.index(PathFinder)] = LightPathFinder
