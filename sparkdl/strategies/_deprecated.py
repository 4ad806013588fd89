"""The deprecated `spare` property of strategies."""

from typing import TypeVar

from sparkdl._compat import add_deprecated_property

C = TypeVar("C", bound=type)


def add_spare_property(cls: C) -> C:
    """Add the deprecated property `spare`, the number of dedicated parameter servers, to a strategy class."""
    add_deprecated_property(
        cls, "spare", "placement()", lambda self: self.servers if getattr(self, "dedicated", False) else 0
    )
    return cls
