"""Inference of the features, the task and the network from the data, for `fit`, estimators and the command line.

A guess is a function of sampled values and of the user's `Selection`. `profile` describes each column of the sample,
and `choice` derives the configuration. After loading any stored model, a fit completes its `DataSpec` with the rules in
`arrays`, `encodings` and `targets`. Only `short_form`, `inference`, `reading` and `label_reading` read a `Source`.
"""
