"""Finds the moment to park: the last at which the program has only imported, and has seen nothing that changes.

Every Python process of a job runs this, so it imports nothing slow.
"""

from __future__ import annotations

import os
import sys
from _functools import partial  # type: ignore[import-not-found]
from _thread import get_ident
from posix import getpid

from ciuic_hook.shared.imports import after_import
from ciuic_hook.shared.log import FOLDER, note
from ciuic_hook.shared.warm_protocol import CHANGING, coded_reason
from ciuic_hook.warm.driver import Driver
from ciuic_hook.warm.origins import Origins
from ciuic_hook.warm.patches import Patches
from ciuic_hook.warm.pids import Pids

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

_READS = frozenset({"open", "os.listdir", "os.scandir"})
_EFFECTS = frozenset(
    {
        *("os.remove", "os.rename", "os.rmdir", "os.symlink", "os.link", "os.truncate", "mmap.__new__"),
        *("os.system", "os.fork", "os.forkpty", "os.posix_spawn", "os.exec", "subprocess.Popen"),
        *("socket.__new__", "_thread.start_new_thread", "_thread.start_joinable_thread"),
    }
)
_NATIVE = frozenset(
    {"ctypes.dlopen", "ctypes.dlsym", "fcntl.flock", "fcntl.lockf", "os.putenv", "os.unsetenv"}
)
_EVENTS = _READS | _EFFECTS | _NATIVE | {"import", "exec", "os.mkdir", "tempfile.mkdtemp"}
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_SYSTEM = ("/proc/", "/sys/", "/etc/", "/usr/share/", "/dev/null", "/dev/urandom")
_FORK_SAFE = frozenset({"ciuic_hook", "logging", "tempfile"})  # a pid that these keep may change
_MOST_READS = 1000
_PACKAGE = os.path.dirname(__file__)
_stat = os.stat


def stamp(path: str, *, listed: bool = False) -> tuple[int, ...]:
    """Differs once the file has changed. A directory's content counts only if it was `listed`."""
    try:
        found = _stat(path)
    except (OSError, ValueError):
        return ()
    is_directory = found.st_mode & 0o170000 == 0o040000
    return (
        (found.st_ino,) if is_directory and not listed else (found.st_ino, found.st_size, found.st_mtime_ns)
    )


def _place(frame: FrameType) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


class _Watched:
    """Like a built-in function, it does not become a method in a class that stores it."""

    def __init__(self, original: Any, before: Callable[..., None]) -> None:
        self.__wrapped__, self._before = original, before
        self.__name__ = self.__qualname__ = original.__name__
        self.__module__ = original.__module__

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self._before(*args[:1])
        return self.__wrapped__(*args, **kwargs)


class Effects:
    """Calls `at_torch` before torch is imported, and `park` before the first effect after that.

    `read`: the stamps of the files that were read until then, by path and whether it was listed.
    `generated`: the temporary folders of libraries. `cold`: why there is nothing to park.
    """

    def __init__(self, at_torch: Callable[[], bool], park: Callable[[], None]) -> None:
        self.read: dict[tuple[str, bool], tuple[int, ...]] = {}
        self.early: set[str] = set()  # those that the script itself has read before torch
        self.generated: list[str] = []
        self.cold: dict[str, object] = {}
        self.pids = Pids(self._pid_read)
        self._at_torch, self._park = at_torch, park
        self._owner, self._armed, self._has_torch = (getpid(), get_ident()), False, False
        self.origins = Origins(self._module_ended)
        self._patches = Patches()
        self._driver = Driver(
            self._patches, self._ask_child, self._before_driver, lambda: not self._own_frame()
        )
        self._hook = partial(self._audit)
        given = [
            os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry
        ]
        installed = [entry for entry in sys.path if entry.endswith("-packages")]
        finders = (module for name, module in sys.modules.items() if name.startswith("__editable__"))
        editable = [path for module in finders for path in getattr(module, "MAPPING", {}).values()]
        editable += [entry for entry in sys.path if entry not in given]
        self._standard = os.path.dirname(os.__file__) + os.sep
        self._installed = (self._standard, *(entry + os.sep for entry in (*installed, FOLDER)))
        self._editable = tuple(entry + os.sep for entry in editable)
        self._constant = (*self._installed, *_SYSTEM, os.path.join(sys.base_prefix, "share", ""))
        self._parents = {
            path[:at] for path in self._installed for at, char in enumerate(path) if char == os.sep
        }

    def start(self) -> None:
        # These raise no audit event, or raise it too late: a copy must not hold the end of a pipe.
        for name in ("stat", "lstat", "access"):
            watched = self._patches.replace(os, name, _Watched(getattr(os, name), self._examined))
            for functions in (
                os.supports_dir_fd,
                os.supports_fd,
                os.supports_follow_symlinks,
                os.supports_effective_ids,
            ):
                if watched.__wrapped__ in functions:
                    functions.add(watched)
            accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
            if hasattr(accessor, name):  # up to Python 3.10, pathlib keeps the function that it has imported
                self._patches.replace(accessor, name, watched)
        for name in ("pipe", "pipe2", "openpty"):
            self._patches.replace(
                os, name, _Watched(getattr(os, name), lambda *_: self.effect("subprocess.Popen"))
            )
        self._patches.replace(os, "getpid", self.pids)
        self._patches.precede(type(os.environ), "__getitem__", self._variable_read)
        after_import(
            "multiprocessing.synchronize", lambda module: self._intercept(module.SemLock, "__init__")
        )
        after_import("threading", lambda module: self._intercept(module.Thread, "start"))
        after_import("torch", self._watch_torch)
        after_import("pynvml", self._driver.watch_nvml)
        sys.addaudithook(self._hook)
        self._armed = True

    def stop(self) -> None:
        self._armed = False
        # An audit hook cannot be removed. This makes it a call that stays in C.
        self._hook.__setstate__((slice, (), None, None))
        self._patches.undo()

    def effect(self, what: str) -> None:
        """The program is about to do what every start must do for itself."""
        if self._armed:
            self._guarded(self._effect, what)

    def aside(self, work: Callable[[], None]) -> None:
        if self._armed and self._owner == (getpid(), get_ident()):
            self._guarded(work)
        else:
            work()

    def _intercept(self, owner: Any, name: str) -> None:
        self._patches.precede(owner, name, lambda *_: self.effect(f"{owner.__name__}.{name}"))

    def _watch_torch(self, torch: Any) -> None:
        """A copy must not hold the model."""
        if self._patches.active:
            torch.nn.modules.module.register_module_parameter_registration_hook(
                lambda *_: self.effect("model")
            )
        if hasattr(getattr(torch, "_C", None), "_cuda_getDeviceCount"):
            self._driver.watch_torch(torch)

    def _ask_child(self, query: Callable[[], Any]) -> tuple[Any, ...]:
        answer: list[Any] = []
        if self._armed and self._has_torch:
            from ciuic_hook.warm import forking

            self._guarded(lambda: answer.extend(forking.ask_child(query)))
        return tuple(answer)

    def _before_driver(self) -> None:
        """This is the last moment to park, even in the middle of a library's import."""
        if self._armed and self._has_torch:
            self._guarded(self._park_now)

    def _park_now(self) -> None:
        self.stop()
        self._park()
        self._driver.open()

    def _module_ended(self) -> None:
        if self._armed:
            self._guarded(self.origins.mark)

    def _guarded(self, work: Callable[..., None], *arguments: Any) -> None:
        if self._owner != (getpid(), get_ident()):
            return
        self._armed = False  # what follows has events of its own
        try:
            work(*arguments)
        except Exception as error:
            self._give_up(coded_reason("warm.error", error=f"{type(error).__name__}: {error}"))
            note(f"warm restart is off in process {getpid()}: {type(error).__name__}: {error}")
        self._armed = self._patches.active

    def _give_up(self, reason: dict[str, object]) -> None:
        self.cold = reason
        self.stop()
        self._driver.open()

    def _audit(self, name: str, arguments: tuple[Any, ...]) -> None:
        if name in _EVENTS and self._armed:
            self._guarded(self._event, name, arguments)

    def _examined(self, path: object = None) -> None:
        """`inspect` resolves each component of every module's path, tens of thousands in a start."""
        installed = isinstance(path, str) and (
            path in self._parents or (path.startswith(self._installed) and ".." not in path)
        )
        if self._armed and not installed:
            self._guarded(self._access, "stat", path)

    def _variable_read(self, _environment: object, name: str) -> None:
        if self._armed and (name in CHANGING or name == "CIUIC_PAGE"):
            self._guarded(self._variable, name)

    def _variable(self, name: str) -> None:
        frame: FrameType | None = sys._getframe()  # noqa: SLF001
        while frame and frame.f_code.co_filename.startswith((_PACKAGE, self._standard, "<frozen ")):
            frame = frame.f_back
        if self._has_torch or (frame and name in frame.f_code.co_consts):  # not a copy of all variables
            self._effect(name)

    def _pid_read(self, caller: FrameType) -> str:
        package = str(caller.f_globals.get("__name__")).partition(".")[0]
        if not self._armed or package in _FORK_SAFE:
            return ""
        if self._has_torch:
            self.effect("os.getpid")
            return ""
        if package == "__main__" or not caller.f_code.co_filename.startswith((*self._installed, "<")):
            self.pids.used = self.pids.used or _place(caller)  # it may be kept as text
            return ""
        if frame := self._own_frame():
            return _place(frame)
        # Libraries such as filelock keep a pid from their import on, to notice a fork. These two uses depend on it.
        return _place(caller) if package == "psutil" or "atexit" in caller.f_globals else ""

    def _event(self, name: str, arguments: tuple[Any, ...]) -> None:
        if name == "import":
            self._import(*arguments[:2])
        elif name == "exec":
            self.origins.enter(arguments[0])
        elif name in _NATIVE:
            self.origins.mark(name)
            if self._has_torch and self._driver.must_start_before(name, arguments):
                self._park_now()
        elif name == "tempfile.mkdtemp":
            self.generated.append(os.path.abspath(os.fsdecode(arguments[0])) + os.sep)
            self._effect(name)
        elif name in _READS:
            self._access("write" if name == "open" and arguments[2] & _WRITING else name, arguments[0])
        elif name in _EFFECTS or self._has_torch:  # a directory that exists already needs no new start
            self._effect(name)

    def _import(self, module: str, extension_file: str | None) -> None:
        if extension_file:
            self.origins.mark("import")
            if self._has_torch:
                from ciuic_hook.warm import forking

                if forking.links_driver(extension_file):  # like Triton's, it may expect a started driver
                    self._park_now()
        elif not self._has_torch and module.partition(".")[0] == "torch":
            self._has_torch = True
            if self._at_torch():
                self._owner = (getpid(), get_ident())
            else:
                self.stop()

    def _access(self, how: str, target: Any) -> None:
        if isinstance(target, int):
            return
        try:
            path = os.path.abspath(os.fsdecode("." if target is None else target))
        except (TypeError, OSError):  # the call itself will say so
            return
        if path.startswith(self._constant) or not (frame := self._responsible()):
            return
        listed, own = how.startswith("os."), self._is_own(frame)
        harmless = path.endswith(".py") or (how == "stat" and len(stamp(path)) == 1)
        if how == "write" or len(self.read) > _MOST_READS or (own and self._has_torch and not harmless):
            self._effect(f"{how} {path}")
        elif (path, listed) not in self.read:
            self.read[path, listed] = stamp(path, listed=listed)
            if own and not self._has_torch:
                self.early.add(path)

    def _effect(self, what: str) -> None:
        if not (frame := self._own_frame()):
            self.origins.mark(what)
        elif self._has_torch:
            self._park_now()
        else:
            self._give_up(coded_reason("warm.before_torch", what=what, where=_place(frame)))

    def _own_frame(self) -> FrameType | None:
        frame = self._responsible()
        return frame if frame and self._is_own(frame) else None

    def _responsible(self) -> FrameType | None:
        """The module whose top level is running; None while Python or an installed library imports."""
        frame: FrameType | None = sys._getframe()  # noqa: SLF001
        while frame is not None:
            file = frame.f_code.co_filename
            if file.startswith(("<frozen importlib", "<frozen zipimport", self._standard + "importlib")):
                return None
            if frame.f_code.co_name == "<module>":
                if frame.f_globals.get("__name__") == "__main__":
                    return frame
                if not file.startswith("<"):
                    return None if file.startswith(self._installed) else frame
            frame = frame.f_back
        return None

    def _is_own(self, frame: FrameType) -> bool:
        """An editable install counts as a library, except that a change in what it has read is noticed."""
        main = frame.f_globals.get("__name__") == "__main__"
        return main or not frame.f_code.co_filename.startswith(self._editable)
