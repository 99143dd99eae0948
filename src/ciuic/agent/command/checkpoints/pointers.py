"""Corrects files such as `latest` that name a checkpoint which was set aside."""

import re
from pathlib import Path

from ciuic.system import files
from ciuic_hook.shared.programs import MARKER
from ciuic_hook.shared.saves.ledger import LedgerEntry
from ciuic_hook.shared.saves.protection import Protection

_MOST_BYTES = 4096
_POINTER = re.compile(r"(latest|last)([-_]?(checkpoint|ckpt|step|iter)\w*)?(\.txt)?")


def repoint(removed: Path, save: LedgerEntry | None, protection: Protection) -> None:
    """Make the pointers beside `removed` name `save` instead. Without a checkpoint they are set aside too."""
    for pointer in [*removed.parent.glob("latest*"), *removed.parent.glob("last*")]:
        if pointer.is_symlink():
            named = str(pointer.readlink())
        elif pointer.is_file() and pointer.stat().st_size <= _MOST_BYTES:
            named = pointer.read_text(errors="replace").strip()
        else:
            continue
        by_step = named.isdecimal() and bool(re.search(rf"(?<!\d)0*{int(named)}$", removed.stem))
        if Path(named).name != removed.name and not (
            (by_step or not named) and _POINTER.fullmatch(pointer.name)
        ):
            continue
        if save is None:
            protection.set_aside(str(pointer))
            continue
        by_step = by_step or pointer.name == MARKER
        target = str(save.step) if by_step else str(Path(named).parent / Path(save.path).name)
        if pointer.is_symlink():
            pointer.unlink()
            pointer.symlink_to(target)
        else:
            files.replace_file(pointer, target.encode())
