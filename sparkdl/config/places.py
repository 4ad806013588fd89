"""Former location of `sparkdl.codec.location`."""

from sparkdl._text import find_closest as closest
from sparkdl.codec import Where, resolve_path
from sparkdl.codec import format_value as show

__all__ = ["Where", "closest", "resolve_path", "show"]
