#!/bin/bash
# Process 1 of the cluster's namespaces: starts Kubernetes, runs the arguments as a command and exits with its code.
# The machine's cgroups and kernel settings are not changed, so pods have no resource limits. There is no DNS.
set -euo pipefail
[[ $$ == 1 ]] || { echo "start the cluster with run.py" >&2; exit 2; }
STATE=/run/cluster LOGS=$PROGRAMS/logs
export PATH=$STATE/bin:$PATH KUBECONFIG=$STATE/kubeconfig KUBECACHEDIR=$STATE/cache

daemon() { "$@" >"$LOGS/$1.log" 2>&1 </dev/null & }

await() {
    local limit=$((SECONDS + 180))
    until "$@" >"$LOGS/await.log" 2>&1; do
        ((SECONDS < limit)) || { echo "the cluster did not start ($*); see $LOGS" >&2; exit 1; }
        sleep 0.5
    done
}

isolate() {
    hostname node
    for directory in /run /var/log /var/lib; do mount -t tmpfs private $directory; done
    mkdir -p "$LOGS" $STATE/{bin,cni}
    echo "127.0.0.1 localhost node" >$STATE/hosts
    mount --bind $STATE/hosts /etc/hosts
    findmnt -rno TARGET -t cgroup,cgroup2 | xargs -n1 mount -o remount,bind,ro
    # The kubelet insists on these values, so it sees files of ours in their place.
    while read -r setting value; do
        echo "$value" >"$STATE/${setting##*/}"
        mount --bind "$STATE/${setting##*/}" "/proc/sys/$setting"
    done <<<$'vm/overcommit_memory 1\nvm/panic_on_oom 0\nkernel/panic 10\nkernel/panic_on_oops 1'
    mount --make-rshared /
    ip -batch - <<<"link set lo up
        link add node up type bridge
        address add $NODE_ADDRESS/24 dev node"
    ln -s "$PROGRAMS"/{kubernetes/bin/kube*,etcd/bin/etcd} "$RUNTIME"/usr/bin/{containerd*,ctr} $STATE/bin/
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl genrsa -out accounts.key 2>/dev/null
    daemon etcd --data-dir etcd
    daemon kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certificates --token-auth-file=tokens.csv \
        --service-account-{key-file,signing-key-file}=accounts.key --service-account-issuer=test \
        --advertise-address="$NODE_ADDRESS" --service-cluster-ip-range=10.90.0.0/24 \
        --kubelet-preferred-address-types=InternalIP
    {
        kubectl config set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token="$token"
        kubectl config set-context test --cluster=test --user=admin
        kubectl config use-context test
    } >/dev/null
    await kubectl get --raw /readyz
    local common=(--kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0)
    daemon kube-controller-manager "${common[@]}" --flex-volume-plugin-dir=$STATE/volumes \
        --root-ca-file=certificates/apiserver.crt
    daemon kube-scheduler "${common[@]}"
}

start_runtime() {
    install /dev/stdin bin/runc <<<'#!/bin/sh
exec "$RUNTIME/usr/sbin/runc" --rootless=true "$@"'
    cat >cni/pods.conf <<END
{"name": "pods", "cniVersion": "1.0.0", "type": "bridge", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.89.0.0/16"}}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$IMAGE"
cni = { conf_dir = "$STATE/cni", bin_dir = "$RUNTIME/usr/lib/cni" }
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
END
    daemon containerd --config containerd.toml
    await ctr --namespace k8s.io images import "$PROGRAMS/image.tar"
}

start_kubelet() {
    daemon kubelet --kubeconfig="$KUBECONFIG" --{node-ip,address}="$NODE_ADDRESS" --resolv-conf= \
        --volume-plugin-dir=$STATE/volumes --protect-kernel-defaults --make-iptables-util-chains=false \
        --cgroups-per-qos=false --enforce-node-allocatable= --oom-score-adj=0 --max-open-files="$(ulimit -Hn)" \
        --fail-swap-on=false --image-gc-high-threshold=100 --eviction-hard='memory.available<1Mi'
    await kubectl wait --for=condition=Ready node/node
    await kubectl get serviceaccount default
}

isolate
(cd $STATE; start_runtime; start_control_plane; start_kubelet)
"$@"
exit # this process, not the command, adopts the orphans
