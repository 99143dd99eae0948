#!/bin/bash
# Process 1 of the namespaces that run.py makes: assembles the site's root and runs the arguments as the user alice.
# All changes go to memory. pivot_root, because the kernel denies Apptainer its user namespace in a chroot.
set -euo pipefail
[[ $$ == 1 ]] || { echo "start the site with run.py" >&2; exit 2; }
umask 022

scratch=$(dirname "$TREE")/scratch
root=$scratch/root
mkdir -p "$scratch"
mount -t tmpfs site "$scratch"
mkdir "$scratch"/{upper,work,root}
mount -t overlay site -o "lowerdir=$TREE,upperdir=$scratch/upper,workdir=$scratch/work" "$root"

mount -t proc proc "$root/proc"
mount -t sysfs -o ro sys "$root/sys"
mount -t tmpfs -o mode=755 dev "$root/dev"
for device in null zero full random urandom tty fuse; do cp -a "/dev/$device" "$root/dev/"; done
chmod 666 "$root/dev/fuse"
mkdir "$root"/dev/{pts,shm}
mount -t devpts -o ptmxmode=666 pts "$root/dev/pts"
mount -t tmpfs shm "$root/dev/shm"
ln -s pts/ptmx /proc/self/fd "$root/dev/"
ln -s fd/0 "$root/dev/stdin"; ln -s fd/1 "$root/dev/stdout"; ln -s fd/2 "$root/dev/stderr"
if [[ $KEEP ]]; then
  mkdir -p "$KEEP"
  kept=$(mktemp -d "$KEEP/tmp.XXXX")
  chmod 1777 "$kept"
  mount --bind "$kept" "$root/tmp"
  echo "site: /tmp is kept in $kept" >&2
else
  mount -t tmpfs tmp "$root/tmp"
fi

share() { mkdir -p "$root$2"; mount --bind -o ro "$1" "$root$2"; }
chmod 755 "$root/root" # the checkout may be there
share "$CHECKOUT" "$CHECKOUT"
share "$VENV" "$VENV"
share "$APPTAINER" "$APPTAINER" # its path is compiled in
share "$CONDA" /opt/conda
touch "$root/opt/python.sif"
mount --bind -o ro "$IMAGE" "$root/opt/python.sif"
if [[ $JUNIT ]]; then
  touch "$root/opt/junit.xml"
  mount --bind "$JUNIT" "$root/opt/junit.xml"
fi
for library in "$IMAGE_TREE"/usr/lib/*/libmariadb.so.3; do
  cp --remove-destination "$library" "$root${library#"$IMAGE_TREE"}"
done

cd "$root"
mkdir old
pivot_root . old
cd /
hash -r
umount -l /old

# With only the loopback address Slurm's getaddrinfo fails. Both ends of the pair stay in this namespace.
hostname site
echo '127.0.0.1 localhost site' >/etc/hosts
: >/etc/resolv.conf
ip link add eth0 type veth peer name peer0
ip address add 192.0.2.1/24 dev eth0
for link in lo eth0 peer0; do ip link set "$link" up; done

for user in alice bob; do useradd --create-home --shell /bin/bash "$user"; done
printf 'Defaults !use_pty, !syslog, !pam_session\nalice ALL=(ALL) NOPASSWD:SETENV: ALL\n' >/etc/sudoers.d/site
git config --system safe.directory '*'

# conda's Python, with the packages and commands of the development environment.
/opt/conda/bin/python -m venv --without-pip /opt/ciuic
packages=$(echo /opt/ciuic/lib/python3.*/site-packages)
/opt/conda/bin/python -c 'import sys; print(f"import site; site.addsitedir({sys.argv[1]!r})")' "$PACKAGES" >"$packages/development.pth"
{ echo '#!/opt/ciuic/bin/python'; echo 'import sys; from ciuic.cli.main import main; sys.exit(main())'; } >/opt/ciuic/bin/ciuic
chmod 755 /opt/ciuic/bin/ciuic
ln -s "$VENV"/bin/{py-spy,ninja} /opt/ciuic/bin/
ln -s "$VENV/share" /opt/ciuic/

cd "$CHECKOUT"
exec tini -- setpriv --reuid alice --regid alice --init-groups env --default-signal -i \
  HOME=/home/alice USER=alice LOGNAME=alice SHELL=/bin/bash LANG=C.UTF-8 TERM="$TERM" \
  PATH="/opt/ciuic/bin:/usr/bin:/usr/sbin:$APPTAINER/bin" CIUIC_TEST_SITE="$VENV" \
  HYPOTHESIS_STORAGE_DIRECTORY=/tmp/hypothesis "$@"
