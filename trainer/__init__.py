"""The DeepSpeed training program, which the other packages start but never import."""

from runpy import run_path

run_path(f"{__path__[0].rpartition('/')[0]}/ciuic_bootstrap.py")["initialize"](__spec__)
