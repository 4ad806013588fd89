"""Load and validate TOML configurations as frozen dataclasses."""

from sparkdl.codec import Codec, ConfigLocation, NamedVariants, Schema
from sparkdl.config.changes import apply_overrides
from sparkdl.config.choices import SCHEMA, ModelConfig
from sparkdl.config.load import find_relative_paths, from_dict, from_python, load, load_network_speeds, to_dict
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
    "ConfigLocation",
    "DataConfig",
    "EvaluationConfig",
    "LakeConfig",
    "Limits",
    "LinkConfig",
    "LinksConfig",
    "ModelConfig",
    "NamedVariants",
    "OutputConfig",
    "RegistryConfig",
    "Schema",
    "SimulateConfig",
    "TrackingConfig",
    "TrainingConfig",
    "TuneConfig",
    "WindowConfig",
    "apply_overrides",
    "find_relative_paths",
    "from_dict",
    "from_python",
    "load",
    "load_network_speeds",
    "to_dict",
]
