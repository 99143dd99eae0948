"""Replaces a file, so that readers see the old content or the new."""

import contextlib
import os


def replace_file(path: str, data: bytes, *, durable: bool = False) -> None:
    """`durable`: the content is on disk before it gets the name."""
    partial = f"{path}.{os.getpid()}"
    try:
        with open(partial, "wb") as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(partial, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(partial)
        raise
