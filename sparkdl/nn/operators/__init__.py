"""The operators of an `OperatorGraph`, with the names and the semantics of PyTorch's ATen operators.

An operator is a function of plain or traced arrays. Saved models store its name and its positional arguments, so a
signature may only gain parameters at its end. Parameters after the first have ATen's names, by which the importer binds
them. A keyword-only parameter `run` receives the mode and the precision of the pass.

Images have the shape (N, C, H, W), but are views of channels-last memory, so consecutive convolutions need no copy.
"""
