"""Inference of the features, the task and the network from the data, for `fit` and the command line.

`opening` opens the rows, `profile` describes each column from one sample, and `choice` derives the configuration. The
entry points differ only by the fields of a `Door`. Once a stored model is known, a fit completes its spec with
`arrays`, `encodings` and `targets`.
"""
