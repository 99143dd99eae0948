"""The rank runtime's snapshot client, with ciuic's manifests and messages."""

from collections.abc import Sequence

from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.snapshots.records import Located, Search, Tier, decode_manifest, encode_manifest
from ciuic.formats.snapshots.wire import Channel
from ciuic.messages import Message
from ciuic_hook.shared.snapshots.client import Client


class SnapshotClient(Client):
    """One rank's connection. Any thread may call it; every method raises SnapshotError and nothing else."""

    _channel_type = Channel
    _reason = staticmethod(Message)

    def commit(self, name: str, manifest: Manifest) -> None:
        """This rank's part is complete."""
        self.commit_part(name, encode_manifest(manifest))

    def find(self, *, bounds: Bounds, skip_windows: Sequence[tuple[int, int]], newer_than: int) -> Search:
        """Rank 0: the newest complete, intact snapshot of the lineage with a step above `newer_than`, on any node."""
        reply = self.find_newest(bounds=vars(bounds), skip_windows=list(skip_windows), newer_than=newer_than)
        if "name" not in reply:
            return Search(problem=reply["problem"])
        found = Located(
            name=reply["name"],
            manifest=decode_manifest(reply["manifest"]),
            holders={file: tuple(nodes) for file, nodes in reply["holders"].items()},
            tier=Tier(reply["tier"]),
        )
        return Search(found=found, problem=reply["problem"])

    def open(self, snapshot: Located, file: str) -> int:
        """A descriptor of a verified copy of the file, fetched once per node if need be. Unchanged while open or mapped."""
        return self.open_file(snapshot.name, file, snapshot.holders.get(file, ()))
