"""Inference of the features, the task and the network from the data, for `fit`, estimators and the command line.

A guess is a function of a `ColumnProfile` and of the user's `Selection`. `profiling` measures each column of the
sample, and `choice` derives the features and the network. The rules for a column's kind start at
`encodings.guess_kind`, and run on the sample to choose the features. `reading.describe` adds the evidence of all rows
for those features, and `encodings.decide` returns their `Columns`.
"""
