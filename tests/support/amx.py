"""Selection of the AMX mode in a running process."""

from unittest import mock

from sparkdl.compiled import precision


def use_amx(setting):
    """Replace the value of SPARKDL_AMX inside a `with` block, for all threads."""
    return mock.patch.object(precision, "_amx_setting", setting)
