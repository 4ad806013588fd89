"""Importing this module registers the forward passes of all built-in layers and losses."""

import sparkdl.device.imported.graph
import sparkdl.device.imported.loss
import sparkdl.device.imported.runtime
import sparkdl.device.layers.attention
import sparkdl.device.layers.containers
import sparkdl.device.layers.convolution
import sparkdl.device.layers.dense
import sparkdl.device.layers.elementwise
import sparkdl.device.layers.normalization
import sparkdl.device.layers.pooling
import sparkdl.device.layers.ragged
import sparkdl.device.layers.recommend
import sparkdl.device.layers.recurrent
import sparkdl.device.layers.shape
import sparkdl.device.layers.tabular
import sparkdl.device.losses.classes
import sparkdl.device.losses.embeddings
import sparkdl.device.losses.regression
import sparkdl.device.losses.totals
import sparkdl.device.losses.wrappers
import sparkdl.device.transformer.models
import sparkdl.device.transformer.readers  # noqa: F401
