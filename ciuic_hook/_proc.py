"""Reads the files of a process in /proc."""

from __future__ import annotations

import os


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
