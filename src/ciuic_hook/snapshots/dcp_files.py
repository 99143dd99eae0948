"""Lays a state out as a checkpoint of torch.distributed.checkpoint (DCP) whose tensors are refilled in place.

DCP's own save plans it once, and again when the state no longer fits. After that, a snapshot copies local shards only.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

from ciuic_hook.shared.snapshots.arena import ALIGNMENT
from ciuic_hook.shared.snapshots.capture import Files
from ciuic_hook.shared.snapshots.image import Packed, Records, archive_of
from ciuic_hook.shared.snapshots.names import PRIVATE, READS

_GROWTH, _SPARE = 4, 256  # a value that is no tensor gets so many times its size, and so many bytes more
_PLAIN = (int, float, bool, str, type(None))
_GLOO_TIMEOUT = timedelta(seconds=60)  # well below NCCL's, in which other ranks may wait meanwhile


class DcpState(dict[str, Any]):
    """Among a snapshot's files: what `dcp.save` would write to the folder of that name."""


class DcpFiles:
    """Lays out one rank's state as DCP files. `highest` is a collective: each number's maximum over all ranks."""

    def __init__(self, rank: int, highest: Callable[[list[int]], list[int]]) -> None:
        self._rank, self._highest = rank, highest
        self._layouts: dict[str, _Layout] = {}

    def collect(self, collect: Callable[[], Files]) -> tuple[Files, Files]:
        """The result of `collect`, and the same with DCP's files in place of each `DcpState`. All ranks call it."""
        try:
            given = collect()
            states = {path: item for path, item in sorted(given.items()) if isinstance(item, DcpState)}
            filled = {
                path: path in self._layouts and self._layouts[path].fill(states[path]) for path in states
            }
        except Exception:
            self._highest([1, 0])
            raise
        failed, outgrown = self._highest([0, int(not all(filled.values()))])
        if failed:
            raise RuntimeError("another rank could not read its state")
        if outgrown:
            with self._host_group() as group:
                self._layouts = {path: _Layout(self._rank, state, group) for path, state in states.items()}
        files = {path: item for path, item in given.items() if path not in states}
        reads: list[str] = []
        for path, layout in self._layouts.items():
            own = layout.fill(states[path]) if outgrown else filled[path]
            if not own:
                raise ValueError("the state changes while it is read")
            files.update({os.path.join(path, name): item for name, item in own.items() if item})
            reads += [os.path.join(path, name) for name in layout.reads]
        return given, {**files, f"{PRIVATE}{self._rank}-{READS}": {READS: reads}}

    @contextlib.contextmanager
    def _host_group(self) -> Iterator[Any]:
        """For DCP's gather and scatter, which a rank that has failed may omit.

        NCCL would also connect rank 0 to every rank, and keep GPU memory for each.
        """
        dist, group = sys.modules["torch"].distributed, None
        if not dist.is_initialized() or dist.get_world_size() == 1:
            yield None
            return
        try:
            group = dist.new_group(backend="gloo", timeout=_GLOO_TIMEOUT)
            yield group
        except RuntimeError as error:
            if group is not None:
                raise
            raise RuntimeError(f"Gloo cannot connect the ranks; check GLOO_SOCKET_IFNAME: {error}") from None
        finally:
            self._highest([0])  # closing a connection discards what the peer has yet to receive
            if group is not None:
                dist.destroy_process_group(group)


class _File(Records):
    """A sequence of `torch.save` archives. The reader ignores what follows a value, so that may grow."""

    def __init__(self) -> None:
        self.size, self.offsets, self.headers = 0, [], []
        self.fixed: list[tuple[int, bytes]] = []
        self.tensors: list[Any] = []  # their indices in DCP's plan
        self.values: list[tuple[str, int, int]] = []  # name, offset and room


class _Layout:
    """A state's DCP layout, made collectively. `reads`: the files with this rank's state; it writes only some."""

    def __init__(self, rank: int, state: DcpState, group: Any) -> None:
        from torch.distributed import checkpoint

        self._rank, self._files, self._own = rank, (_File(), _File()), list[Any]()
        self._encoded: dict[str, bytes] = {}
        planner = checkpoint.DefaultSavePlanner(dedup_save_to_lowest_rank=True)
        writer: Any = checkpoint.FileSystemWriter(os.devnull)
        writer.prepare_local_plan, writer.prepare_global_plan = self._note_items, list
        writer.write_data, writer.finish = self._place_items, partial(self._finish, writer)
        try:
            metadata = checkpoint.save(state, storage_writer=writer, planner=planner, process_group=group)
        except checkpoint.CheckpointException as error:  # on all ranks, and no `Exception`
            raise RuntimeError(next(iter(error.failures.values()))[0]) from None
        self._kinds = _kinds(planner.state_dict)
        self._metadata = b"" if rank else pickle.dumps(metadata)
        self.reads = sorted({metadata.storage_data[index].relative_path for index in self._own})

    def _note_items(self, plan: Any) -> Any:
        empty = {it.index for it in plan.items if it.tensor_data and not it.tensor_data.chunk.sizes.numel()}
        self._own = [item.index for item in plan.items if item.index not in empty]
        return plan

    def _place_items(self, plan: Any, planner: Any) -> Any:
        """Shards have a file of their own, so that other ranks can fetch the rest without them."""
        from torch.distributed.checkpoint import filesystem

        results, archives = [], dict[Any, Any]()
        for item in plan.items:
            value, number = planner.lookup_object(item.index), int(item.type.name != "SHARD")
            start = (file := self._files[number]).size
            if item.tensor_data is None:
                length = _GROWTH * len(self._encode(value, {})) + _SPARE
                file.values.append((item.index.fqn, start, length))
            else:
                kind = (value.shape, value.dtype, type(value))
                records = archives[kind] = archives.get(kind) or archive_of(value)
                file.fixed += [(start + at, data) for at, data in records.headers]
                file.offsets.append(start + records.offsets[0])
                file.tensors.append(item.index)
                length = records.size
            file.size += -(-length // ALIGNMENT) * ALIGNMENT
            place = filesystem._StorageInfo(self._name(number), start, length)  # noqa: SLF001
            results.append(filesystem.WriteResult(item.index, length, place))
        future = sys.modules["torch"].futures.Future()
        future.set_result(results)
        return future

    def _finish(self, writer: Any, metadata: Any, results: list[list[Any]]) -> None:
        metadata.storage_data = {item.index: item.storage_data for own in results for item in own}
        metadata.version = getattr(sys.modules[type(writer).__module__], "CURRENT_DCP_VERSION", None)

    def _name(self, number: int) -> str:
        return f"__{self._rank}_{number}.distcp"

    def fill(self, state: DcpState) -> Files:
        """This rank's files, some of them empty. None at all if the state does not fit."""
        planner = sys.modules["torch"].distributed.checkpoint.DefaultSavePlanner(
            flatten_sharded_tensors=False
        )
        planner.set_up_planner(state)
        if _kinds(planner.state_dict) != self._kinds:
            return {}
        files: Files = {".metadata": self._metadata}
        known, self._encoded = self._encoded, {}
        for number, file in enumerate(self._files):
            file.headers = list(file.fixed)
            for name, start, room in file.values:
                if len(data := self._encode(planner.state_dict[name], known)) > room:
                    return {}
                file.headers.append((start, data))
            tensors = [planner.lookup_object(index).detach() for index in file.tensors]
            files[self._name(number)] = Packed(file, tensors) if file.size else b""
        return files

    def _encode(self, value: Any, known: dict[str, bytes]) -> bytes:
        """An optimizer may repeat its settings for each parameter."""
        parts = value if type(value) in (tuple, list) else [value]
        key = repr(value) if all(type(item) in _PLAIN for item in parts) else ""
        if not (data := key and (self._encoded.get(key) or known.get(key))):
            sys.modules["torch"].save(value, file := io.BytesIO(), _use_new_zipfile_serialization=False)
            data = file.getvalue()
        self._encoded[key] = data
        return data


def _kinds(flat: dict[str, Any]) -> list[object]:
    tensor = sys.modules["torch"].Tensor
    return [
        (name, item.shape, item.dtype, type(item)) if isinstance(item, tensor) else name
        for name, item in flat.items()
    ]
