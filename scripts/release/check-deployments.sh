#!/usr/bin/env bash
# Validates the files in docker/ and the Helm chart by running the commands from the manual. Compose parses the stack, and a
# Kubernetes API server accepts the example and the chart in namespaces that admit only "restricted" pods. No container is
# started, because there is no container engine or node.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
dev=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")

die() { echo "check-deployments.sh: $*" >&2; exit 1; }
free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
types() { # runs the lines that start with $1 in docs/setup.md, or in the page $2
    local lines page=${2:-docs/setup.md}
    lines=$(grep "^$1" "$root/$page") || die "$page has no command $1"
    eval "$lines"
}
kubectl() { command kubectl --warnings-as-errors "$@"; }
helm() { command helm "$@" "${helm_options[@]}"; }

# Stands in for a resource of the Prometheus Operator, without its schema.
define_resource() { # kind
    kubectl apply --filename - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ${1,,}s.monitoring.coreos.com }
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: { kind: $1, plural: ${1,,}s }
  versions:
    - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
END
    local end=$((SECONDS + 60))
    until kubectl get "${1,,}s" >/dev/null 2>&1; do
        ((SECONDS < end)) || die "the API server does not serve $1"
        sleep 0.5
    done
}

start_kubernetes() {
    local etcd peer end=$((SECONDS + 120))
    etcd=http://127.0.0.1:$(free_port)
    peer=http://127.0.0.1:$(free_port)
    api=$(free_port)
    token=$(openssl rand -hex 16)
    echo "$token,administrator,1,system:masters" >tokens.csv
    export KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/cache HELM_CACHE_HOME=$work/cache
    install -m 600 /dev/stdin "$KUBECONFIG" <<END
clusters: [{ name: test, cluster: { server: "https://127.0.0.1:$api", certificate-authority: certificates/apiserver.crt } }]
users: [{ name: test, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: test } }]
current-context: test
END
    openssl genrsa -out accounts.key 2048 2>/dev/null
    etcd --data-dir etcd --listen-client-urls "$etcd" --advertise-client-urls "$etcd" \
        --listen-peer-urls "$peer" >etcd.log 2>&1 &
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

# Runs a command line with the plugin, and checks its Job. Stands in for the Job controller and the kubelet.
check_plugin() { # expected arguments as JSON, command...
    local job arguments code=0 end=$((SECONDS + 60))
    : >plugin.log
    "${@:2}" 2>plugin.log &
    local plugin=$!
    until job=$(sed -n 's#^created job/##p' plugin.log) && [ -n "$job" ]; do
        ((SECONDS < end)) || die "the plugin has created no Job: $(cat plugin.log)"
        sleep 0.5
    done
    arguments=$(kubectl get job "$job" --output 'jsonpath={.spec.template.spec.containers[0].args}')
    [ "$arguments" = "[\"--config\",\"/etc/outbox-tailer/outbox-tailer.toml\",$1]" ] || die "the Job has the arguments $arguments"
    kubectl get job "$job" --output 'jsonpath={.spec.template}' |
        sed 's/^{"metadata":{/{"apiVersion":"v1","kind":"Pod","metadata":{"name":"'"$job"'",/' | kubectl create --filename -
    kubectl patch pod "$job" --subresource status --type merge \
        --patch '{"status": {"phase": "Failed", "containerStatuses": [{"name": "command", "state": {"terminated": {"exitCode": 3}}}]}}'
    wait "$plugin" || code=$?
    [ "$code" = 3 ] || die "the plugin has exited with $code instead of the Job's 3: $(cat plugin.log)"
}

leave() {
    { kill -KILL "${servers[@]}" && wait; } 2>/dev/null || true
    rm -rf "$work"
}

for package in docker-compose etcd kubernetes-server kubernetes-client kubernetes-helm; do
    scripts/install/conda-forge.sh "$dev/$package" "$package"
    PATH=$dev/$package/bin:$PATH
done
servers=()
work=$(mktemp -d "$dev/deployments.XXXXXX")
trap leave EXIT
tar --create --exclude docker/secrets docker packaging/helm | tar --extract --directory "$work"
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

echo "== Kubernetes takes the Helm chart"
chart=packaging/helm/outbox-tailer helm_options=()
cp "$root/examples/helm-values.yaml" values.yaml
helm lint --strict "$chart" --values values.yaml
define_resource ServiceMonitor
define_resource PrometheusRule
kubectl create namespace rendered
kubectl label namespace rendered pod-security.kubernetes.io/{enforce,warn}=restricted
helm package "$chart"
helm template outbox outbox-tailer-*.tgz --namespace rendered --values values.yaml | kubectl apply --validate=strict --filename -
helm template outbox "$chart" --namespace rendered --values values.yaml --show-only templates/command.yaml \
    --set-json 'command={"stream": "orders", "args": ["status"]}' | kubectl create --validate=strict --filename -
# Without a node, the Jobs would never complete. The second run is an upgrade.
helm_options=(--no-hooks)
types helm docs/helm.md
types helm docs/helm.md

echo "== the owner's commands need no chart"
rm -r "$chart"
PATH=$root/packaging:$PATH
kubectl create serviceaccount default
types "kubectl create job" docs/helm.md
kubectl() { command kubectl "$@"; } # a plugin's name must come first
check_plugin '"recover","--dry-run"' types "kubectl outbox-tailer" docs/helm.md
# shellcheck disable=SC2016 # Kubernetes must not expand it either
check_plugin '"skip","a \"b\" \\ $$(HOME)\nc",""' kubectl outbox-tailer -n default outbox-invoices skip $'a "b" \\ $(HOME)\nc' ''
