"""Hadoop's XML settings, for commands that start no JVM."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from sparkdl._base.security import HADOOP_PREFIX
from sparkdl.cli.spark_install import find_conf_folder, read_spark_env
from sparkdl.errors import ConfigError

FOLDER_VARIABLES = ("HADOOP_CONF_DIR", "YARN_CONF_DIR")
INCLUDE = "{http://www.w3.org/2001/XInclude}include"
REFERENCE = re.compile(r"\$\{(?:env\.(\w+)(?::?-([^{}]*))?|([^{}$ ]+))\}")
MAX_SUBSTITUTIONS = 20  # as in Hadoop


def read_hadoop_site() -> dict[str, str]:
    """Return the settings in the core-site.xml and hdfs-site.xml that Spark would load, as Spark properties.

    Raises:
        ConfigError: If such a file cannot be read.
    """
    variables = read_spark_env()
    folders = [find_conf_folder(), *(Path(variables[name]) for name in FOLDER_VARIABLES if variables.get(name))]
    values: dict[str, str] = {}
    for name in ("core-site.xml", "hdfs-site.xml"):
        if paths := [folder / name for folder in folders if os.path.exists(folder / name)]:
            values.update(_read_properties(paths[0]))

    def substitute(match: re.Match[str]) -> str:
        variable, default, setting = match.groups()
        return values.get(setting, match[0]) if setting else variables.get(variable) or default or match[0]

    for _ in range(MAX_SUBSTITUTIONS):
        values = {name: REFERENCE.sub(substitute, value, count=1) for name, value in values.items()}
    return {HADOOP_PREFIX + name: value for name, value in values.items()}


def _read_properties(path: Path) -> Iterator[tuple[str, str]]:
    try:
        root = ElementTree.parse(path).getroot()
    except (OSError, ElementTree.ParseError) as e:
        raise ConfigError(f"Cannot read Hadoop's settings in {path}: {e}. Correct the file.") from e
    for element in root.iter():
        if element.tag == INCLUDE:
            included = path.parent / element.get("href", "").removeprefix("file:")
            if included.exists() or not len(element):  # a fallback makes the file optional
                yield from _read_properties(included)
        elif element.tag == "property":
            fields = element.attrib | {child.tag: child.text or "" for child in element}
            yield fields.get("name", "").strip(), fields.get("value", "")
