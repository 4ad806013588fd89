"""Inference of the features, the task and the network from the data, for `fit`, estimators and the command line.

A guess is a function of sampled values and of the user's `Selection`. `profile` describes each column of the sample,
and `choice` derives the configuration. Once the network is known, `reading.describe` collects the evidence for the
column kinds, and `encodings.decide` turns it into `Columns`. A resumed run takes both results from `stored` files.
Only `short_form`, `inference`, `reading` and `label_reading` read a `Source`.
"""
