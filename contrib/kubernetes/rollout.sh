#!/bin/sh
# Replaces the three pods one at a time, so that they use the image and the settings that were last applied.
#
#   rollout.sh [NAMESPACE]    (default: rolecast)
#
# It stops a pod only while every seat votes and every keeper is up to date, and waits for that without a limit.
# You can interrupt it and run it again.
set -eu
namespace="${1:-rolecast}"

await_all_keepers() {
    told=
    until reason="$(kubectl get --raw "/api/v1/namespaces/$namespace/pods/$1:7480/proxy/readyz?restart=true" 2>&1)"; do
        [ "$reason" = "$told" ] || echo "waiting for $1: $reason"
        told="$reason"
        sleep 1
    done
}

for pod in rolecast-3 rolecast-2 rolecast-1; do
    await_all_keepers $pod
    kubectl --namespace "$namespace" delete pod $pod
    await_all_keepers $pod
done
echo "all three pods are replaced"
