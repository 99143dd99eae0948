"""Installed as `sitecustomize.py`: runs the module of that name that this one hides, then starts the hook.

Every Python of a job loads this file, so its syntax must suit Python 2.7.
"""

import os
import sys

if __name__ == "sitecustomize":
    _folder = os.path.dirname(os.path.abspath(__file__))
    _this = sys.modules.pop(__name__)
    _places = [_place for _place, _entry in enumerate(sys.path) if os.path.abspath(_entry) == _folder]
    for _place in reversed(_places):
        del sys.path[_place]
    try:
        # `site` handles what this raises as it would without us, including that there is no such module.
        __import__(__name__)
    finally:
        sys.path.insert(_places[0] if _places else 0, _folder)
        sys.modules.setdefault("sitecustomize", _this)
        if sys.version_info >= (3, 9) and os.environ.get("CIUIC_HOOK") != "0":
            try:
                __import__("ciuic_hook.startup", fromlist=["start"]).start()
            except Exception as _error:
                sys.stderr.write("ciuic: the start-up hook is off: " + repr(_error) + "\n")
