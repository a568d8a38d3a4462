#!/usr/bin/env bash
# Installs the Helm chart on a real kube-apiserver, which checks more than the schemas do. There is no kubelet, so no
# pod starts; kubernetes.sh runs them as processes. Takes the programs from PATH, or from conda-forge with micromamba.
# usage: scripts/checks/kube_apiserver.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/ports.sh
need python3=python3 openssl=openssl
chart=deploy/helm/tidegate
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }

PATH=$PATH:$tools_dir/kubernetes/bin
has_programs() { has kube-apiserver && has kubectl && has etcd && has helm; }
if ! has_programs && has micromamba; then
  with_lock conda micromamba create -y -q -p "$tools_dir/kubernetes" -c conda-forge \
    kubernetes-server kubernetes-client etcd kubernetes-helm >/dev/null
fi
has_programs || cannot_run 'the chart on kube-apiserver' 'it needs kube-apiserver, kubectl, etcd and helm, or micromamba'

work=$(mktemp -d)
servers=()
finish() {
  [ $? = 0 ] || tail -n 20 "$work"/*.log >&2
  kill -KILL "${servers[@]}" 2>/dev/null || true
  wait "${servers[@]}" 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT

reserve_ports
etcd_url=http://127.0.0.1:${ports[0]}
etcd --data-dir "$work/etcd" --listen-client-urls "$etcd_url" --advertise-client-urls "$etcd_url" \
  --listen-peer-urls "http://127.0.0.1:${ports[1]}" >"$work/etcd.log" 2>&1 &
servers+=($!)
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >"$work/tokens.csv"
openssl genrsa -out "$work/accounts.key" 2048 2>/dev/null
kube-apiserver --etcd-servers "$etcd_url" --bind-address 127.0.0.1 --secure-port "${ports[2]}" --cert-dir "$work" \
  --advertise-address 127.0.0.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.0.0.0/24 \
  --token-auth-file "$work/tokens.csv" --authorization-mode RBAC --service-account-issuer https://cluster.example \
  --service-account-key-file "$work/accounts.key" --service-account-signing-key-file "$work/accounts.key" \
  >"$work/kube-apiserver.log" 2>&1 &
servers+=($!)

export KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/cache HELM_CACHE_HOME=$work/cache
install -m 600 /dev/stdin "$KUBECONFIG" <<YAML
clusters: [{name: test, cluster: {server: "https://127.0.0.1:${ports[2]}", certificate-authority: "$work/apiserver.crt"}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
YAML
deadline=$((SECONDS + 300))
until kubectl get --raw /readyz >/dev/null 2>&1; do
  [ $SECONDS -lt $deadline ] || { echo "kube-apiserver is not ready after five minutes" >&2; exit 1; }
  sleep 1
done

# install_chart NAMESPACE LEVEL ARGUMENT…: fails also on a warning, as for an unknown field or a pod that the Pod
# Security LEVEL forbids. A second call upgrades the release.
install_chart() {
  kubectl get namespace "$1" >/dev/null 2>&1 || kubectl create namespace "$1" >/dev/null
  kubectl label --overwrite namespace "$1" "pod-security.kubernetes.io/warn=$2" >/dev/null
  helm -n "$1" upgrade --install tidegate $chart "${@:3}" >"$work/helm.log" 2>&1
  if grep -i warning "$work/helm.log"; then return 1; fi
}

# pod_field NAMESPACE WORKLOAD JSONPATH
pod_field() { kubectl -n "$1" get "$2" -o "jsonpath={.spec.template$3}"; }

install_chart both privileged
[ "$(pod_field both daemonset/tidegate-edge '.spec.containers[0].ports[*].hostPort')" = '8843 8883' ]
install_chart both privileged --set edge.httpsPort=443 -f scripts/checks/kubernetes_extras.yaml
[ "$(pod_field both daemonset/tidegate-edge '.spec.containers[0].ports[*].hostPort')" = '443 8883' ]
for workload in daemonset/tidegate-edge deployment/tidegate-cloud; do
  [ "$(pod_field both $workload '.metadata.annotations.prometheus\.io/scrape')" = true ]
done
ok "the default values, and an upgrade to another port with all additions"
helm -n both uninstall tidegate >"$work/helm.log"
[ "$(kubectl -n both get daemonsets,deployments,services,persistentvolumeclaims -o name)" = persistentvolumeclaim/tidegate-cloud ]
ok "uninstalling keeps the server's volume"

install_chart kubeedge privileged -f $chart/values-kubeedge.yaml
install_chart kubeedge privileged -f $chart/values-kubeedge.yaml --set edge.httpsPort=443
[ "$(pod_field kubeedge daemonset/tidegate-edge '.spec.containers[0].ports[*].hostPort')" = '443 8883' ]
grep -q 'ip_unprivileged_port_start=443$' "$work/helm.log"
ok "the KubeEdge values, and an upgrade to port 443"

sed -n '/^cloud:/,/^  httpListen:/s/^    //p' $chart/values.yaml | sed 's|"embedded"|"pulsar://pulsar.example:6650"|' >"$work/cloud.toml"
printf '[[sink]]\nkind = "postgres"\nurl = "postgres://tidegate@db.example/tidegate"\n' >>"$work/cloud.toml"
install_chart server restricted --set edge.enabled=false,cloud.workers=3 --set-file "cloud.config=$work/cloud.toml" \
  -f scripts/checks/kubernetes_extras.yaml
[ "$(pod_field server statefulset/tidegate-worker '.spec.containers[0].env[-1].name')" = HTTPS_PROXY ]
ok "the server with workers, at the Pod Security level restricted"
finish_steps "$checks"
