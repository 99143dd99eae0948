"""How ciuic's own processes start: `python -P -m ciuic.entry MODULE [ARGUMENT ...]` runs MODULE after `prepare`."""

import atexit
import gc
import os
import runpy
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


def prepare() -> None:
    """Import `ciuic_progress` and `ciuic_hook` from this installation, and collect garbage less often.

    A project's copy of the first, or a running job's copy of both, may be older and earlier on the path.
    """
    # Collections during imports and at exit take up to a quarter of a short-lived process's time.
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)
    for name in ("ciuic_progress", "ciuic_hook"):
        spec = PathFinder.find_spec(name, [os.path.dirname(os.path.dirname(__file__))])
        if spec and spec.loader and getattr(sys.modules.get(name), "__file__", None) != spec.origin:
            for loaded in [loaded for loaded in sys.modules if loaded.partition(".")[0] == name]:
                del sys.modules[loaded]
            module = sys.modules[name] = module_from_spec(spec)
            spec.loader.exec_module(module)


if __name__ == "__main__":
    prepare()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
