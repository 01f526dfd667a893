{{- include "leasehold.check" . }}
{{- if .Values.teams.enabled }}
{{- $ca := print (include "leasehold.name" .) "-ca" }}
# The nodes and stores fetch the API server's public keys with this account. It needs no role, because every service account may do that.
apiVersion: v1
kind: ServiceAccount
{{ include "leasehold.metadata" (list . "-server") }}
automountServiceAccountToken: false
---
{{- /* The operator creates the ConfigMap, because the chart cannot read the CA in `helm template`, or before cert-manager has issued it. */}}
# Every team may read the ConfigMap with the servers' CA certificate, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "leasehold.metadata" (list . "-ca") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $ca }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "leasehold.metadata" (list . "-ca") }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $ca }}}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:authenticated"}
{{- end }}
