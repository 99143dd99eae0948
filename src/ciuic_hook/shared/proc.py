"""Reads the files in /proc."""

from __future__ import annotations

import os

RESOURCE_TRACKER = ".resource_tracker import main"  # in the command line of multiprocessing's or joblib's


def read_file(pid: int | str, name: str) -> str:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""


def read_stat(task: int | str) -> tuple[str, list[str]]:
    """The name in /proc/TASK/stat, which may hold any character, and the fields from the third on. Empty if gone."""
    head, _, tail = read_file(task, "stat").rpartition(")")
    return head.partition("(")[2], tail.split()


def read_sizes(path: str | os.PathLike[str] = "/proc/meminfo") -> dict[str, int]:
    """The `NAME: N kB` lines of such a file, in bytes. Empty if it cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            rows = [line.split() for line in file]
    except OSError:
        return {}
    return {row[0].rstrip(":"): int(row[1]) << 10 for row in rows if row[2:] == ["kB"] and row[1].isdecimal()}
