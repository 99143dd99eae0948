"""The protocol of the snapshot servers, with messages that keep their codes."""

from collections.abc import Mapping
from typing import Any

from ciuic.messages import restore_codes, with_codes
from ciuic_hook.shared.snapshots import wire
from ciuic_hook.shared.snapshots.wire import Fields, SnapshotError, same_user

__all__ = ["Channel", "Fields", "SnapshotError", "same_user"]


class Channel(wire.Channel):
    """A connection over which messages stay translatable."""

    def _encode(self, fields: Mapping[str, Any]) -> Fields:
        return with_codes(fields)

    def _decode(self, fields: Fields) -> Fields:
        return restore_codes(fields)
