"""File formats, settings and messages shared by the supervisor, the agents and the trainer."""

from runpy import run_path

run_path(f"{__path__[0].rpartition('/')[0]}/ciuic_bootstrap.py")["initialize"](__spec__)
