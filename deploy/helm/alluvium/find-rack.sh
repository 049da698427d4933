#!/bin/sh
# Writes the label $LABEL of the Kubernetes node $HOST to ./alluvium.toml, as broker.rack.
set -eu
case $KUBERNETES_SERVICE_HOST in *:*) server="[$KUBERNETES_SERVICE_HOST]" ;; *) server=$KUBERNETES_SERVICE_HOST ;; esac
node=$(printf 'Authorization: Bearer %s\n' "$(cat "$ACCOUNT/token")" | curl -fsS --max-time 20 --retry 5 --cacert "$ACCOUNT/ca.crt" -H @- \
  "https://$server:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$HOST?pretty=true")
rack=$(printf '%s\n' "$node" | sed -n '/^ *"labels": {/,/}/p' | grep -F "\"$LABEL\":" | cut -d'"' -f4)
[ -n "$rack" ] || { echo "the node $HOST has no label $LABEL (rackAwareness.nodeLabel)" >&2; exit 1; }
printf '"broker.rack" = "%s"\n' "$rack" >alluvium.toml
