"""Names of the files and folders that operating systems and file servers put beside data."""

import re

# WSL shows the download mark of a Windows file as another file, with a colon or its substitute in the name.
SYSTEM_FILE = r"(?i:\.DS_Store|desktop\.ini|(eh)?thumbs\.db|Icon\r|[^/]*[:\uf03a](Zone\.Identifier|encryptable))"
SYSTEM_FOLDER = re.compile(r"(?i)\$RECYCLE\.BIN|System Volume Information|lost\+found|@eaDir|#recycle|#snapshot")
# The staging folder of an output, or the start of the name of its lock or flag. The group is the output's name.
STAGING = re.compile(r"\.(.+)\.staging-[0-9a-f]{8}(?=$|\.lock|\.commit)")
# The staging folders and locks that are inside their output.
INNER_STAGING = r"\.+sparkdl\.(lock|staging-)[^/]*"


def is_hidden(name: str) -> bool:
    """Return whether readers skip a file or folder: Spark's hidden names, and a system's own folders."""
    if name.startswith(".") or (name.startswith("_") and "=" not in name) or name.endswith("_$folder$"):
        return True
    return SYSTEM_FOLDER.fullmatch(name) is not None
