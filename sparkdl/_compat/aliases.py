"""The table of deprecated module paths, names, arguments and configuration keys, read from `aliases.json`.

Adding a row to that file is enough to create an alias. Rows may refer to a module by any path that it has had.
"""

import json
import pkgutil

# `get_data` also reads from a --py-files archive.
_TABLE = json.loads(pkgutil.get_data("sparkdl._compat", "aliases.json") or b"")

# Old module path -> new module path. A module that became a package maps to one of its own submodules.
MOVED_MODULES: dict[str, str] = _TABLE["modules"]

# "module:old" -> "new" in the same module, or "other.module:new". Each package that exported the name has a row.
RENAMED_NAMES: dict[str, str] = _TABLE["names"]

# "defining.module:Class.old" -> "new", for methods, properties and fields.
RENAMED_MEMBERS: dict[str, str] = _TABLE["members"]

# "defining.module:function", ":Class" or ":Class.method" -> {old keyword: new keyword}.
RENAMED_ARGUMENTS: dict[str, dict[str, str]] = _TABLE["arguments"]

# Old dotted configuration key -> its new name within the same section.
RENAMED_KEYS: dict[str, str] = _TABLE["config_keys"]

# "module:name" -> the decorator in `shims` that restores its old interface.
SHIMS: dict[str, str] = {
    "sparkdl.api.training.resume:CheckpointPlan": "restore_deprecated_config_hash_argument",
    "sparkdl.comm.compress:ErrorFeedbackPolicy": "restore_deprecated_residual_flush",
    "sparkdl.data.labels:LabelMap": "restore_deprecated_label_check",
    "sparkdl.data.shards.local:write_local_shards": "restore_deprecated_shard_count_arguments",
    "sparkdl.nn.layer:Ctx": "restore_deprecated_communication_hooks",
    "sparkdl.strategies:PeerStrategy": "restore_deprecated_server_count",
    "sparkdl.strategies:Strategy": "restore_deprecated_server_count",
    "sparkdl.strategies:TreeAggregate": "restore_deprecated_server_count",
    "sparkdl.train.checkpoint.writer:CheckpointManager": "restore_deprecated_config_hash_argument",
    "sparkdl.train.step.gradient:ShardWorker": "restore_deprecated_shard_handle_argument",
    "sparkdl.train.update:apply_update": "restore_deprecated_gradient_array_argument",
}
