{{- /* Refuses an install or upgrade that would hang or do harm. `helm template` cannot look objects up, and skips all of this. */}}
{{- include "leasehold.check" . }}
{{- $name := include "leasehold.name" . }}{{ $namespace := .Release.Namespace }}{{ $exec := include "leasehold.exec" . }}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace "" }}

{{- $volumes := list }}
{{- range .items }}
  {{- if regexMatch (printf "^data-%s-(store-)?[0-9]$" $name) .metadata.name }}{{ $volumes = append $volumes .metadata.name }}{{ end }}
{{- end }}
{{- $grace := "clients may still hold its leases. Then also set gracePeriod to their longest ttl plus lock-delay, such as --set gracePeriod=2m." }}
{{- if $.Release.IsInstall }}
  {{- if and (kindIs "invalid" $.Values.init) (not (without $volumes (printf "data-%s-store-0" $name))) }}
    {{- include "leasehold.fail" (list "No node of %v has a volume, so there is no cluster yet. Add --set init=true to create a new one.\nIf an earlier cluster has lost all volumes, %v\nTo run `leasehold cluster init` or `restore` yourself, add --set init=false, and leave out --wait." $name $grace) }}
  {{- /* A volume that exists can be empty, because Kubernetes recreates a deleted one. */}}
  {{- else if and $.Values.init $volumes (not $.Values.gracePeriod) }}
    {{- include "leasehold.fail" (list "WARNING: init=true creates a new cluster, but an earlier install has left volumes: %v.\n- To get its cluster back, leave out init=true.\n- If its cluster is lost, %v\n- If it has never run, or no client holds a lease, add --set gracePeriod=0s." (join ", " $volumes) $grace) }}
  {{- end }}
{{- end }}

{{- $secrets := dict "server" "tls.serverSecret" "peer" "tls.peerSecret" "access" "accessSecret" }}
{{- $new := dict "server" $.Values.tls.serverSecret "peer" $.Values.tls.peerSecret "access" $.Values.accessSecret }}
{{- range dig "spec" "template" "spec" "volumes" list (lookup "apps/v1" "StatefulSet" $namespace $name) }}
  {{- if and (hasKey $secrets .name) (not (get $new .name)) }}
    {{- include "leasehold.fail" (list "%v is empty, but was %v, so the upgrade would switch this protection off. To keep your earlier values, add --reset-then-reuse-values.\nIf you want it off, run this before the upgrade:\n  kubectl delete -n %v statefulset %v --cascade=orphan" (get $secrets .name) .secret.secretName $namespace $name) }}
  {{- end }}
{{- end }}

{{- if and $.Values.secure (not $.Values.certManager) }}
  {{- range omit $.Values.tls "storeSecret" | values | sortAlpha }}
    {{- if and (hasPrefix (print $name "-") .) (not (lookup "v1" "Secret" $namespace .)) }}
      {{- include "leasehold.fail" (list "secure=true needs the Secret %v, which does not exist. Create the Secrets first:\n  leasehold certs certs --host '*.%v.svc' --client operator --client backup --client store --secrets %v | kubectl apply -n %v --server-side -f -" . $namespace $name $namespace) }}
    {{- end }}
  {{- end }}
  {{- if and (eq $.Values.tls.storeSecret (print $name "-store")) (not (lookup "v1" "Secret" $namespace $.Values.tls.storeSecret)) }}
    {{- include "leasehold.fail" (list "The store needs the Secret %v to reach the nodes, but it does not exist. Run this where the directory `certs` of the other Secrets is:\n  leasehold certs certs --client store --secrets %v | kubectl apply -n %v --server-side -f -\nWith your own CA, set tls.storeSecret to a Secret with a client certificate for the common name `store`." $.Values.tls.storeSecret $name $namespace) }}
  {{- end }}
{{- end }}
{{- /* A store with the certificate of `clientSecret` is an admin, and needs no rule. */}}
{{- if and $.Values.store.enabled $.Values.accessSecret (ne $.Values.accessSecret (print $name "-rules")) (not (has $.Values.tls.storeSecret (list "" $.Values.tls.clientSecret))) }}
  {{- $rules := dig "data" "access.toml" "" (lookup "v1" "Secret" $namespace $.Values.accessSecret) | b64dec }}
  {{- if and $rules (not (regexMatch `["']store["']` $rules)) }}
    {{- include "leasehold.fail" (list "No rule in the Secret %v has the permission `store`, so the store could not check tokens. Add this rule, with the principal of %v:\n  [[rule]]\n  principals = [\"cn:store\"]\n  resources = [\"\"]\n  may = [\"store\"]" $.Values.accessSecret $.Values.tls.storeSecret) }}
  {{- end }}
{{- end }}

{{- $ready := list }}
{{- range until 5 }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $pod) }}
    {{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = append $ready $pod }}{{ end }}
  {{- end }}
{{- end }}
{{- if and $.Release.IsUpgrade $.Values.init (not $ready) }}
  {{- include "leasehold.fail" (list `No node of %v is ready, and init=true applies only in "helm install". This says what is wrong:
  %v status
- If the install has just begun, wait: kubectl rollout status -n %v statefulset/%v
- If the pods have never started, run "helm uninstall", and install again with the right values and --set gracePeriod=0s.
- If the nodes belong to no cluster, create one. WARNING: if an earlier cluster has lost all volumes, clients may still hold its leases.
  The grace period must be their longest ttl plus lock-delay:
  %v cluster init --grace-period 2m %v
- To upgrade anyway, add --set init=false.` $name $exec $namespace $name $exec (include "leasehold.addresses" (list $ $.Values.nodes.replicas))) }}
{{- end }}
{{- range untilStep (int $.Values.nodes.replicas) 5 1 }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- if and $.Release.IsUpgrade (has $pod $ready) }}
    {{- include "leasehold.fail" (list "nodes.replicas is %v, but %v is still a member. Set nodes.replicas=5, or remove the member and wait until its pod is not ready:\n  %v cluster remove %v" $.Values.nodes.replicas $pod $exec $pod) }}
  {{- end }}
{{- end }}

{{- $store := print $name "-store" }}
{{- $otherKind := ternary "Deployment" "StatefulSet" (empty $.Values.store.postgres.urlSecret) }}
{{- if and $.Values.store.enabled (lookup "apps/v1" $otherKind $namespace $store) }}
  {{- include "leasehold.fail" (list "store.postgres.urlSecret is %v, so the store would move to another database. That one has no data.\nUse the earlier value. If you want the move, back up the store, and then run: kubectl delete -n %v %v %v" (quote $.Values.store.postgres.urlSecret) $namespace (lower $otherKind) $store) }}
{{- end }}
{{- range $key, $set := dict "nodes" $name "store" $store }}
  {{- $values := get $.Values $key }}{{ $kind := ternary "StatefulSet" "Deployment" (empty (dig "postgres" "urlSecret" "" $values)) }}
  {{- with and (dig "enabled" true $values) (lookup "apps/v1" $kind $namespace $set) }}
    {{- $new := toJson $values.volume }}{{ $old := dig "annotations" "leasehold/volume" $new .metadata }}{{ $replicas := int .spec.replicas }}
    {{- if ne $old $new }}
      {{- include "leasehold.fail" (list "%v.volume is %v, but was %v, and a StatefulSet cannot change it. Use the earlier value, or enlarge the PersistentVolumeClaims yourself and then run this before the upgrade:\n  kubectl delete -n %v statefulset %v --cascade=orphan" $key $new $old $namespace $set) }}
    {{- end }}
    {{- /* Helm 4 would only report a conflict. */}}
    {{- range .metadata.managedFields }}
      {{- if and (eq (get . "subresource") "scale") (ne $replicas (int $values.replicas)) }}
        {{- include "leasehold.fail" (list "%v.replicas is %v, but %v has scaled %v to %v. Scale it in the same way before the upgrade:\n  kubectl scale -n %v %v %v --replicas=%v" $key $values.replicas .manager $set $replicas $namespace (lower $kind) $set $values.replicas) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- end }}
