{{- include "leasehold.check" . }}
{{- $metadata := include "leasehold.metadata" (list . "") | fromYaml }}
{{- range $key, $value := .Values.monitoring.labels }}{{ $_ := set $metadata.metadata.labels $key (toString $value) }}{{ end }}
{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ toYaml $metadata }}
spec:
  selector:
    matchLabels: { {{- include "leasehold.labels" (list .) }}}
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      # The alert rules and the dashboard use these three labels.
      relabelings:
        - {action: replace, targetLabel: job, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], replacement: leasehold-$1}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ include "leasehold.name" . }}}
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ toYaml $metadata }}
spec:
  {{- nindent 2 . }}
{{- end }}
