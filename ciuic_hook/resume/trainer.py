"""A released name. `ciuic_hook.adapters.hugging_face` resumes Trainer."""

from ciuic_hook.resume.job import _installer

install = _installer("hugging_face")
