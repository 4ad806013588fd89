"""Inference of the features, the task and the network from the data, for `fit` and the command line.

`profile` profiles each column from one sample, and `choice` derives the configuration. `EntryDefaults` holds the
defaults that differ between entry points. After loading any stored model, a fit completes its `DataSpec` with the
modules `arrays`, `encodings` and `targets`.
"""
