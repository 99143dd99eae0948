"""Turns the simulated CUDA device on for this process and its forks. See ../README.md."""

import functools
import sys
import threading
from types import SimpleNamespace

import torch

from tests.gpu.simulated import collectives, flash, kernels, runtime, tensors
from tests.gpu.simulated.dispatch import DeviceRules


def install():
    torch.compiler.set_stance("force_eager")  # the compiler would ask the real driver
    _without_deepspeeds_triton_kernels()
    _profile_the_host_only()
    runtime.install()
    tensors.install()
    kernels.install()
    flash.install()
    collectives.install()
    DeviceRules().__enter__()
    _follow_threads()


def _without_deepspeeds_triton_kernels():
    """They need the real driver. DeepSpeed then does the same work with torch's operators."""
    absent = SimpleNamespace(_TRITON_AVAILABLE=False, is_triton_available=lambda: False, triton=None, tl=None)
    sys.modules["deepspeed.ops.triton_ops._triton"] = absent


def _profile_the_host_only():
    create = torch.profiler.profile.__init__

    @functools.wraps(create)
    def without_cuda(profile, *, activities=None, **options):
        create(profile, activities=[torch.profiler.ProfilerActivity.CPU], **options)

    torch.profiler.profile.__init__ = without_cuda


def _follow_threads():
    """A dispatch mode belongs to one thread."""
    start = threading.Thread.start

    def start_with_rules(thread):
        run = thread.run

        def run_with_rules():
            del thread.run  # the cycle would keep the thread's arguments alive
            with DeviceRules():
                run()

        thread.run = run_with_rules
        start(thread)

    threading.Thread.start = start_with_rules
