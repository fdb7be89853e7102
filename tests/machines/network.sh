#!/bin/bash
# The steps of network.py that need root: `network.sh STEP ARGUMENT...`.
set -euo pipefail
umask 022
self=$(realpath "$0")
image=/run/image

remove_cgroup() { find "$1" -depth -type d -delete; }

# keep ...: have a cgroup and namespaces until standard input ends. Only this step runs outside them.
keep() {
  local cgroups stale
  cgroups=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
  # Only a SIGKILL for this very shell leaves a cgroup behind, and an empty one.
  for stale in $(find "$cgroups" -maxdepth 1 -name 'nodestate-machines.*' -mmin +60); do
    ! grep -qs 'populated 0' "$stale/cgroup.events" || remove_cgroup "$stale" || true
  done
  cgroup=$(mktemp -d "$cgroups/nodestate-machines.XXXXXX")
  trap 'remove_cgroup "$cgroup"' EXIT
  trap : HUP INT TERM
  (
    echo 0 >"$cgroup/cgroup.procs"
    exec setpriv --pdeathsig KILL unshare --net --mount --pid --cgroup --ipc --uts \
      --fork --mount-proc --kill-child "$self" switch "$@"
  )
}

# switch PACKAGES ...: be the namespaces' first process, and boot each "NAME ADDRESS" that is read.
switch() {
  [ $$ = 1 ]
  mount -t tmpfs -o mode=755 run /run
  mount -t sysfs -o ro sysfs /sys
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  mount --bind -o ro /proc/sys /proc/sys
  ip link set lo up
  ip link add switch address 02:00:00:00:00:fe up type bridge
  ip address add 10.0.0.254/24 dev switch
  make_system "$1"
  add_program "${@:2}"
  echo up
  while read -r name address; do
    machine "$name" "$address" >"/run/$address.log" 2>&1 &
  done
}

# make_system PACKAGES: a Debian with ssh. Its /usr is the packages over this computer's.
make_system() {
  mkdir -p /run/usr/local/bin $image
  for folder in "$1"/{usr/*,bin,lib,sbin}; do [ ! -d "$folder" ] || cp -a "$folder" /run/usr; done
  cd $image
  mkdir -p usr opt home root/.ssh tmp var/{tmp,lib,log/journal} proc sys dev run \
    etc/ssh etc/systemd/{system,network}
  chmod 1777 tmp var/tmp
  chmod 700 root
  ln -s usr/{bin,sbin,lib,lib64} .
  ln -s /run var/run
  cp -a /etc/{alternatives,pam.d,security,ld.so.cache,login.defs,os-release} etc
  touch etc/machine-id
  echo '127.0.0.1 localhost' >etc/hosts
  printf '%s: files\n' passwd group shadow hosts >etc/nsswitch.conf
  sed 's/^root:\*/root:x/' /usr/share/base-passwd/passwd.master >etc/passwd
  cp /usr/share/base-passwd/group.master etc/group
  echo 'root:*:::::::' | install -m 600 /dev/stdin etc/shadow
  printf 'u %s -\n' sshd messagebus systemd-network |
    SYSTEMD_LOG_LEVEL=warning packaged systemd-sysusers --root $image -

  packaged ssh-keygen -q -t ed25519 -N '' -f root/.ssh/id_ed25519
  cp root/.ssh/{id_ed25519.pub,authorized_keys}
  printf '%s\n' 'HostKey /root/.ssh/id_ed25519' 'KexAlgorithms curve25519-sha256' 'UsePAM no' \
    'Subsystem sftp internal-sftp' 'SetEnv LANG=C.UTF-8' >etc/ssh/sshd_config
  printf '%s\n' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'BatchMode yes' \
    'LogLevel ERROR' 'ServerAliveInterval 2' 'ServerAliveCountMax 60' >etc/ssh/ssh_config

  cd etc/systemd/system
  mkdir {multi-user,network-online}.target.wants
  ln -s /lib/systemd/system/{ssh,systemd-networkd}.service multi-user.target.wants
  ln -s /lib/systemd/system/systemd-networkd-wait-online.service network-online.target.wants
  ln -s /lib/systemd/system/multi-user.target default.target
  # Some of these would set up the kernel, which is this computer's.
  for unit in console-getty ldconfig systemd-{firstboot,binfmt,sysctl,modules-load,random-seed}; do
    ln -s /dev/null "$unit.service"
  done
}

# add_program SOURCE PYTHON_PREFIX PYTHON_NAME SITE_PACKAGES: as if installed in /opt/nodestate.
# Units cannot see /home, /root or /tmp, so the interpreter and the dependencies go to /opt too.
add_program() {
  local site=lib/$3/site-packages
  binds=("--bind-ro=$2:/opt/python" "--bind-ro=$4:/opt/dependencies")
  find "$2/lib" -maxdepth 1 -name 'libpython*.so*' -printf '/opt/python/lib/%f\n' |
    xargs -r ln -s -t /run/usr/lib/*-linux-gnu* # in the place of Debian's
  mkdir -p $image/opt/nodestate/{bin,"$site"}
  cd $image/opt/nodestate
  cp -r --preserve=timestamps "$1" "$4"/nodestate-*.dist-info "$site"
  echo /opt/dependencies >"$site/dependencies.pth"
  printf '%s\n' 'home = /opt/python/bin' 'include-system-site-packages = false' >pyvenv.cfg
  ln -s "/opt/python/bin/$3" bin/python
  printf '%s\n' '#!/opt/nodestate/bin/python' 'from nodestate.__main__ import main' \
    'if __name__ == "__main__":' '    raise SystemExit(main())' >bin/nodestate
  chmod +x bin/nodestate
  chmod -R a+rX,go-w .
  ln -s /opt/nodestate/bin/nodestate /run/usr/local/bin
}

packaged() { LD_LIBRARY_PATH=$(echo /run/usr/lib/*/systemd) "/run/usr/bin/$1" "${@:2}"; }

# machine NAME ADDRESS: make a disk in memory, and boot from it until the machine is switched off.
machine() {
  local number=${2##*.} cgroup code=133
  cd "$(mktemp -d /run/disk.XXXXXX)"
  mkdir root {root,usr}.{upper,work}
  mount -t overlay -o lowerdir=$image,upperdir=root.upper,workdir=root.work disk root
  mount -t overlay -o lowerdir=/run/usr:/usr,upperdir=usr.upper,workdir=usr.work usr root/usr
  ln -sfn "${PWD##*/}/root" "/run/$2"
  echo "$1" >root/etc/hostname
  printf '%s\n' '[Match]' Name=host0 '[Link]' "MACAddress=02:00:00:00:00:$(printf %02x "$number")" \
    '[Network]' "Address=$2/24" Gateway=10.0.0.254 LinkLocalAddressing=no IPv6AcceptRA=no \
    >root/etc/systemd/network/10-host0.network
  while [ $code = 133 ]; do # a reboot
    ip link delete "vb-m$number" 2>/dev/null || true
    cgroup=$(mktemp -d "/sys/fs/cgroup/$2-XXXXXX")
    code=0
    (
      echo 0 >"$cgroup/cgroup.procs"
      export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_LOCK=0
      packaged systemd-nspawn --boot --directory=root --machine="m$number" --register=no \
        --keep-unit --settings=no --network-bridge=switch --resolv-conf=off --timezone=off \
        --link-journal=no --console=read-only --drop-capability=CAP_AUDIT_CONTROL "${binds[@]}"
    ) || code=$?
  done
  echo "switched off: $code"
}

# destroy ADDRESS: unplug the machine first, so that no connection is closed.
destroy() {
  ip link delete "vb-m${1##*.}"
  for cgroup in /sys/fs/cgroup/"$1"-*; do echo 1 >"$cgroup/cgroup.kill"; done
}

"$@"
