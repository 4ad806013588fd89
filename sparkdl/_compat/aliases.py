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
