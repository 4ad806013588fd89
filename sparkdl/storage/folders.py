from sparkdl.storage.outputs import find_complete_folder, publish_folder, replace_rows  # noqa


def replace_folder(files, path, *, pinned):  # noqa
    return replace_rows(files, path, pinned)
