"""Load and validate TOML configurations as frozen dataclasses."""

from sparkdl.codec import Codec, Named, Schema, Where
from sparkdl.config.changes import changed
from sparkdl.config.choices import SCHEMA, ModelConfig
from sparkdl.config.load import find_relative_paths, from_dict, from_python, links_at, load, to_dict
from sparkdl.config.retraining import (
    ChecksConfig,
    EvaluationConfig,
    LakeConfig,
    Limits,
    RegistryConfig,
    WindowConfig,
)
from sparkdl.config.sections import (
    CheckpointConfig,
    Config,
    DataConfig,
    LinkConfig,
    LinksConfig,
    OutputConfig,
    SimulateConfig,
    TrackingConfig,
    TrainingConfig,
    TuneConfig,
)

__all__ = [
    "SCHEMA",
    "CheckpointConfig",
    "ChecksConfig",
    "Codec",
    "Config",
    "DataConfig",
    "EvaluationConfig",
    "LakeConfig",
    "Limits",
    "LinkConfig",
    "LinksConfig",
    "ModelConfig",
    "Named",
    "OutputConfig",
    "RegistryConfig",
    "Schema",
    "SimulateConfig",
    "TrackingConfig",
    "TrainingConfig",
    "TuneConfig",
    "Where",
    "WindowConfig",
    "changed",
    "find_relative_paths",
    "from_dict",
    "from_python",
    "links_at",
    "load",
    "to_dict",
]
