"""A released name. `ciuic_hook.adapters.lightning` resumes Lightning."""

from ciuic_hook.resume.job import _installer

install = _installer("lightning")
