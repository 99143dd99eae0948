#!/bin/bash
# Process 1 of a guest's namespaces on the host: runs the kernel, with these arguments, in the Debian tree.
# Of the host's files it can write only its own disk.
set -euo pipefail
[[ $$ == 1 ]] || { echo "boot a guest with run.py" >&2; exit 2; }

share() { mkdir -p "$TREE$2"; mount --bind -o "${3:-ro}" "$1" "$TREE$2"; }
share "$TREE" /
for directory in dev mnt tmp; do mount -t tmpfs -o mode=755 "$directory" "$TREE/$directory"; done
mount -t proc proc "$TREE/proc"
mkdir "$TREE"/dev/{net,shm} # the guest's memory is a file in /dev/shm
cp -a /dev/{null,urandom,random} "$TREE/dev/"
cp -a /dev/net/tun "$TREE/dev/net/"
share "$CHECKOUT" /mnt/checkout
share "$VENV" /mnt/venv
share "$PYTHON" /mnt/python
install -m 644 "$KEY" "$TREE/mnt/key.pub"
share "$(dirname "$DISK")" /tmp/image
share "$STATE" /tmp/state rw

exec chroot "$TREE" linux.uml hostfs=/mnt uml_dir=/tmp "ubd0=/tmp/state/disk.cow,/tmp/image/${DISK##*/}" "$@"
