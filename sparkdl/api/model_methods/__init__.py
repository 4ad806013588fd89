"""The methods of `TrainedModel`, with one base class for each job.

They import Spark, ONNX and the distributed backends on first use, because loading and predicting need none of them.
"""
