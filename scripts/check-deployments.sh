#!/usr/bin/env bash
# Validates the files in docker/ by running the commands from docs/setup.md. Compose parses the stack, and a Kubernetes
# API server accepts the example in a namespace that admits only "restricted" pods. No container is started, because
# there is no container engine or node.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")

die() { echo "check-deployments.sh: $*" >&2; exit 1; }
free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
types() { # runs the lines of docs/setup.md that start with $1
    local lines
    lines=$(grep "^$1" "$root/docs/setup.md") || die "docs/setup.md has no command $1"
    eval "$lines"
}
kubectl() {
    command kubectl --kubeconfig /dev/null --cache-dir "$work/cache" --server "https://127.0.0.1:$api" \
        --certificate-authority "$work/certificates/apiserver.crt" --token "$token" --warnings-as-errors "$@"
}

start_kubernetes() {
    local etcd=http://127.0.0.1:$(free_port) end=$((SECONDS + 120))
    api=$(free_port) token=$(openssl rand -hex 16)
    echo "$token,administrator,1,system:masters" >tokens.csv
    openssl genrsa -out accounts.key 2048 2>/dev/null
    etcd --data-dir etcd --listen-client-urls "$etcd" --advertise-client-urls "$etcd" \
        --listen-peer-urls "http://127.0.0.1:$(free_port)" >etcd.log 2>&1 &
    servers+=($!)
    kube-apiserver --etcd-servers "$etcd" --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$api" \
        --endpoint-reconciler-type none --cert-dir certificates --token-auth-file tokens.csv --service-account-issuer outbox-tailer \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key >api.log 2>&1 &
    servers+=($!)
    until kubectl get service kubernetes >/dev/null 2>&1; do
        ((SECONDS < end)) || die "the API server did not respond: $(tail -n 5 etcd.log api.log)"
        sleep 0.5
    done
}

leave() {
    { kill -KILL "${servers[@]}" && wait; } 2>/dev/null || true
    rm -rf "$work"
}

for package in docker-compose etcd kubernetes-server kubernetes-client; do
    scripts/conda-forge.sh "$dev/$package" "$package"
    PATH=$dev/$package/bin:$PATH
done
servers=()
work=$(mktemp -d "$dev/deployments.XXXXXX")
trap leave EXIT
tar --create --exclude docker/secrets docker | tar --extract --directory "$work"
cd "$work"

echo "== Compose reads the stack"
types "mkdir docker/secrets"
files=$(docker-compose --file docker/compose.yaml config | sed -n 's/^ *file: //p')
while read -r file; do [ -s "$file" ] || die "docs/setup.md does not create the secret $file"; done <<<"$files"

echo "== Kubernetes takes the example"
start_kubernetes
# For a Deployment, a violation is only a warning (kubernetes.io/docs/concepts/security/pod-security-admission).
kubectl label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted
for file in postgres postgres-ca.pem kafka; do echo secret >"$file"; done
types kubectl
