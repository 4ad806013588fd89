"""Former location of `sparkdl.codec.schema`."""

from sparkdl.codec import Named
from sparkdl.codec import describe_type as rule
from sparkdl.codec import list_keys as slots
from sparkdl.codec import split_annotated as split
from sparkdl.codec import split_union as arms
from sparkdl.fields import PATH

__all__ = ["PATH", "Named", "arms", "rule", "slots", "split"]
