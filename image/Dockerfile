# ciuic in an image: CUDA, NCCL (torch's own package), the user space of RDMA, DeepSpeed, and this project, pinned.
#
#   make image                 builds it with docker; ENGINE=podman, ENGINE=buildah
#   make image-sqsh            a file for pyxis/enroot, image-sif: one for Apptainer
#
# The RDMA libraries must be at least as new as the nodes' drivers want; another base, of Debian or Ubuntu: BASE=…
# For drivers before 580: a BASE with CUDA 12, and TORCH_INDEX, a wheel index whose address ends in the build (/cu126).
ARG BASE=docker.io/nvidia/cuda:13.0.3-cudnn-devel-ubuntu24.04
FROM ${BASE}

# libibverbs and its providers are what NCCL opens at run time; the tools are for `ibv_devinfo` and `ib_write_bw`.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
      g++ iproute2 python3 python3-dev python3-venv \
      ibverbs-providers ibverbs-utils infiniband-diags libibverbs1 perftest rdma-core \
 && rm -rf /var/lib/apt/lists/*

# Packages first: the project changes more often than they do.
COPY constraints.txt /src/
ARG TORCH_INDEX=
RUN python3 -m venv /opt/ciuic \
 && if [ -n "$TORCH_INDEX" ]; then \
      /opt/ciuic/bin/pip install --no-cache-dir -c /src/constraints.txt --extra-index-url "$TORCH_INDEX" \
        "$(grep '^torch==' /src/constraints.txt)+$(basename "$TORCH_INDEX")"; \
    fi \
 && /opt/ciuic/bin/pip install --no-cache-dir -c /src/constraints.txt \
      setuptools ninja torch deepspeed transformers tokenizers safetensors numpy torchao obstore

COPY pyproject.toml README.md LICENSE THIRD-PARTY.md /src/
COPY src /src/src
COPY slurm /src/slurm
COPY supervisor /src/supervisor
COPY trainer /src/trainer
# No restart may compile: DeepSpeed's operators are built here, for the processor that builds. Build on a node, or on a
# machine with an older processor of the same maker.
RUN /opt/ciuic/bin/pip install --no-cache-dir -c /src/constraints.txt '/src[train,s3]' \
 && TORCH_EXTENSIONS_DIR=/opt/ciuic/share/ciuic/torch_extensions /opt/ciuic/bin/python -P -m ciuic.trainer.ops

# enroot's hooks give the devices that these name; PATH is for people who look inside.
ENV NVIDIA_VISIBLE_DEVICES=all \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility \
    MELLANOX_VISIBLE_DEVICES=all \
    PYTHONSAFEPATH=1 \
    PATH=/opt/ciuic/bin:${PATH}

# The same report as outside: what differs is what to look at.
CMD ["ciuic", "doctor", "--json"]
