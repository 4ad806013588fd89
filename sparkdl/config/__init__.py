"""Load and validate TOML configurations as frozen dataclasses."""

from typing import TYPE_CHECKING

from sparkdl.config.load import load
from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.codec.location import ConfigLocation
    from sparkdl.codec.schema import ClassRegistry, Codec, Schema
    from sparkdl.config.changes import apply_overrides
    from sparkdl.config.choices import SCHEMA, ModelConfig
    from sparkdl.config.load import (
        convert_argument_to_config,
        find_relative_paths,
        from_dict,
        load_network_speeds,
        to_dict,
    )
    from sparkdl.config.retraining import (
        DataCheckThresholds,
        DataQualityChecksConfig,
        LakeConfig,
        PromotionRulesConfig,
        RegistryConfig,
        TrainingWindowConfig,
    )
    from sparkdl.config.sections import (
        CheckpointConfig,
        Config,
        DataConfig,
        MeasuredNetworkSpeeds,
        NetworkLinkConfig,
        OutputConfig,
        SimulateConfig,
        TrackingConfig,
        TrainingConfig,
        TuneConfig,
    )

export_lazily(__name__)

__all__ = [
    "SCHEMA",
    "CheckpointConfig",
    "ClassRegistry",
    "Codec",
    "Config",
    "ConfigLocation",
    "DataCheckThresholds",
    "DataConfig",
    "DataQualityChecksConfig",
    "LakeConfig",
    "MeasuredNetworkSpeeds",
    "ModelConfig",
    "NetworkLinkConfig",
    "OutputConfig",
    "PromotionRulesConfig",
    "RegistryConfig",
    "Schema",
    "SimulateConfig",
    "TrackingConfig",
    "TrainingConfig",
    "TrainingWindowConfig",
    "TuneConfig",
    "apply_overrides",
    "convert_argument_to_config",
    "find_relative_paths",
    "from_dict",
    "load",
    "load_network_speeds",
    "to_dict",
]
