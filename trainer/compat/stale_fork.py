"""Restarts the interpreter when a fork server of release 0.1.0 imports this version's `trainer.main`.

That happens after an upgrade in place: the server holds the old modules, whose exceptions the new entry point
would not recognize.
"""

import os
import sys

if "contract" in sys.modules and "contract.compat" not in sys.modules:
    os.execv(sys.executable, [sys.executable, "-P", "-m", "trainer"])  # noqa: S606
