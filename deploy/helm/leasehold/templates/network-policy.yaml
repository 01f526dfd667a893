{{- include "leasehold.check" . }}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "leasehold.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels: { {{- include "leasehold.labels" (list .) }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7200}]
      from:
        - podSelector: {matchLabels: { {{- include "leasehold.labels" (list . "node") }}}}
    {{- /* The metrics ports have no authentication. The probes need no rule, because a pod's own machine can always connect. */}}
    {{- $servesMetrics := or .Values.monitoring.enabled .Values.networkPolicy.clients .Values.plainText }}
    - ports: [{port: 7100}, {port: 7300}, {{ if $servesMetrics }}{port: 7400}, {port: 7500}, {{ end }}{port: 7600}]
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector: {matchLabels: { {{- include "leasehold.labels" (list $) }}}}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
