"""Warm restart: a rank starts again as a fork of itself, below a launcher that never sees it fail.

When a program imports torch, its process becomes the `rank_proxy`, and a child runs on. Before that child first
has an effect or sees something that training changes (`effects`), it leaves a parked copy of itself, the `template`.
"""
