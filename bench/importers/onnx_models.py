"""Measure ONNX import coverage on exported PyTorch networks and on ONNX's operator test cases.

python -m bench.importers.onnx_models [--write tests/golden/onnx] [--verbose]

Each network is exported by both PyTorch exporters, with a dynamic batch size and a batch size of 2, then imported and
compared with PyTorch to 1e-5. An operator case passes if it matches the expected output to ONNX's tolerance of 1e-3.
`--write` saves the networks, without metadata, for tests that run without torch. Needs torch and onnxscript.
"""

from __future__ import annotations

import argparse
import logging
import tempfile
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import torch

from bench.importers._onnx_torch_models import NETS
from sparkdl.nn.onnx import from_onnx
from tests.support.onnx_cases import collect_supported_cases, list_import_errors, outputs

__all__ = ["WAYS", "cases", "exported", "main", "nets", "stripped"]

WAYS = [(exporter, rows) for exporter in ("dynamo", "script") for rows in ("any", "two")]


def exported(net: Any, x: Any, exporter: str, rows: str) -> Any:
    """Export a PyTorch network to ONNX, with a dynamic batch size or with that of x."""
    options: dict[str, Any] = {"input_names": ["x"], "output_names": ["y"], "verbose": False}
    if exporter == "dynamo":
        options |= {"external_data": False}
        options |= {"dynamic_shapes": ({0: torch.export.Dim("N")},)} if rows == "any" else {}
    elif rows == "any":
        options |= {"dynamic_axes": {"x": {0: "N"}, "y": {0: "N"}}}
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        path = Path(folder) / "net.onnx"
        torch.onnx.export(net.eval(), (x,), path, dynamo=exporter == "dynamo", **options)
        return onnx.load(path)


def stripped(model: Any) -> Any:
    """Shrink an ONNX model by removing metadata and inferred shapes and by shortening names."""
    graph = model.graph
    names = {"": "", "x": "x", "y": "y"}
    for place, name in enumerate([w.name for w in graph.initializer] + [o for n in graph.node for o in n.output]):
        names.setdefault(name, f"t{place}")
    for weight in graph.initializer:
        weight.name = names[weight.name]
        weight.ClearField("doc_string")
    for node in graph.node:
        for field in ("name", "doc_string", "metadata_props"):
            node.ClearField(field)
        node.input[:], node.output[:] = [names[i] for i in node.input], [names[o] for o in node.output]
    for field in ("value_info", "doc_string", "metadata_props", "quantization_annotation"):
        graph.ClearField(field)
    model.ClearField("metadata_props")
    return model


def nets(folder: Path | None, verbose: bool) -> None:
    """Print how many networks import correctly for each export method."""
    right: Counter[str] = Counter()
    for name, (make, samples) in NETS.items():
        torch.manual_seed(0)
        net, x = make(), samples()
        expected = net.eval()(x).detach().numpy()
        for exporter, rows in WAYS:
            model, way = stripped(exported(net, x, exporter, rows)), f"{exporter}, {rows} rows"
            if folder:
                onnx.save(model, folder / f"{name}-{exporter}-{rows}.onnx")
            try:
                got = from_onnx(model)
                y = outputs(got, x.numpy().astype(np.float32))
                right[way] += y.shape == expected.shape and bool(np.abs(y - expected).max() < 1e-5)
            except ValueError as e:
                if verbose:
                    print(f"{name}, {way}: {e}")
    for way, count in right.items():
        print(f"nets exported by {way}: {count} of {len(NETS)} read")


def cases(verbose: bool) -> None:
    """Print how many of ONNX's test cases pass for the supported operators."""
    supported, passed, wrong = collect_supported_cases(), 0, 0
    for case in supported:
        try:
            reasons = list_import_errors(case)
        except AssertionError as e:
            wrong, reasons = wrong + 1, [f"wrong: {e}"]
        passed += not reasons
        if reasons and verbose:
            print(f"{case.name}: {reasons[0]}")
    rejected = len(supported) - passed - wrong
    print(f"public cases: {passed} of {len(supported)} pass, {rejected} are rejected, {wrong} are wrong")


def main() -> None:
    """Print both counts, and write the nets if asked to."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--write", type=Path, metavar="FOLDER", help="keep the exported nets there")
    parser.add_argument("--verbose", action="store_true", help="say why models are refused")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # the exporters are noisy
    if options.write:
        options.write.mkdir(parents=True, exist_ok=True)
    nets(options.write, options.verbose)
    cases(options.verbose)


if __name__ == "__main__":
    main()
