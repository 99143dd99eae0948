#!/bin/bash
# Process 1 of a guest: configures it at its first boot, then starts systemd. The kernel's command line sets $guest.
# /mnt has the host's checkout, Python and virtual environment, read-only.
set -euo pipefail
[[ $$ == 1 ]] || { echo "boot a guest with run.py" >&2; exit 2; }
export PATH=/usr/sbin:/usr/bin

configure() {
  cp -r --no-preserve=mode /mnt/checkout/tests/hosts/guest/etc /
  cp /mnt/key.pub /etc/ssh/
  echo "$guest" >/etc/hostname
  : >/etc/resolv.conf
  ln -s uml/modules /usr/lib/modules
  tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
  useradd --create-home --shell /bin/bash --password '*' alice
  install -d -o alice -g alice /local

  # No consoles, no devices to discover, and no maintenance in the middle of a measurement.
  local units=(getty@tty1.service getty-static.service systemd-udev-trigger.service nfs-blkmap.service timers.target)
  [[ $guest == n? ]] || units+=(slurmd.service)
  echo '/dev/ubda / ext4 defaults 0 0' >/etc/fstab
  if [[ $guest == server ]]; then
    install -d -o alice -g alice /export/nfs{3,4}
    ln -s /export/nfs{3,4} /
  else
    units+=(slurmctld.service nfs-server.service)
    printf 'server:/export/nfs%s /nfs%s nfs vers=%s 0 0\n' 3 3 3 4 4 4 >>/etc/fstab
  fi
  for unit in "${units[@]}"; do ln -s /dev/null "/etc/systemd/system/$unit"; done

  /mnt/python/bin/python -m venv --without-pip /opt/ciuic
  local packages=(/opt/ciuic/lib/python3.*/site-packages)
  printf '%s\n' /mnt/checkout/{src,slurm,supervisor,trainer} /mnt/venv/lib/python3.*/site-packages >"${packages[0]}/development.pth"
  printf '#!/opt/ciuic/bin/python\nimport sys\nfrom ciuic.cli.main import main\nsys.exit(main())\n' >/opt/ciuic/bin/ciuic
  chmod 755 /opt/ciuic/bin/ciuic
  ln -s /mnt/venv/bin/{py-spy,ninja} /opt/ciuic/bin/
  ln -s /mnt/venv/share /opt/ciuic/
  ln -s /opt/ciuic/bin/ciuic /usr/local/bin/
  sync
}

mount -t proc proc /proc
[[ -e /usr/local/bin/ciuic ]] || configure
ip link set vec0 up
ip address add "$(sed -n "s/ $guest\$//p" /etc/hosts)/24" dev vec0
exec /sbin/init
