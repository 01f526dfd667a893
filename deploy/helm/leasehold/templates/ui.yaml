{{- include "leasehold.check" . }}
{{- if .Values.ui.enabled }}
{{- $labels := include "leasehold.labels" (list . "ui") }}
{{- $host := printf "%s-ui" (include "leasehold.name" .) }}
{{- $hosts := list $host (printf "%s.%s" $host .Release.Namespace) (printf "%s.%s.svc" $host .Release.Namespace) }}
{{- $isPrivate := include "leasehold.uiIsPrivate" . }}
{{- $pod := list . "ui" .Values.ui (dict ($isPrivate | empty | ternary "ca" "client") .Values.tls.clientSecret) }}
{{- $needsCa := and .Values.tls.clientSecret (not $isPrivate) }}
{{- /* With TLS and access rules, each viewer enters a bearer token instead. */}}
{{- $hasNoKey := and .Values.plainText (not (and .Values.tls.serverSecret .Values.accessSecret)) }}
apiVersion: apps/v1
kind: Deployment
{{ include "leasehold.metadata" (list . "-ui" "ui") }}
spec:
  selector:
    matchLabels: { {{- $labels }}}
  template:
    metadata:
      labels: { {{- $labels }}}
      annotations: {{ toJson .Values.ui.podAnnotations }}
    spec:
      {{- include "leasehold.pod" $pod | nindent 6 }}
      containers:
        {{- if $isPrivate }}
        - args: [ui, "--listen=127.0.0.1:7600"]
        {{- else }}
        - args: [ui, "--listen=0.0.0.0:7600", "--host={{ concat $hosts .Values.ui.hosts | join "," }}"{{ if $hasNoKey }}, --no-key{{ end }}]
          ports:
            - {name: ui, containerPort: 7600}
          readinessProbe: {httpGet: {path: /, port: ui}, periodSeconds: 2, timeoutSeconds: 5}
        {{- end }}
          {{- include "leasehold.container" $pod | nindent 10 }}
          env:
            {{- include "leasehold.endpoints" . | nindent 12 }}
            {{- if $needsCa }}
            - {name: LEASEHOLD_CA, value: /etc/leasehold/ca/ca.crt}
            {{- else }}
            {{- include "leasehold.credentials" . | nindent 12 }}
            {{- end }}
{{- if not $isPrivate }}
---
apiVersion: v1
kind: Service
{{ include "leasehold.metadata" (list . "-ui" "ui") }}
spec:
  selector: { {{- $labels }}}
  ports:
    - {name: http, port: 7600}
{{- end }}
{{- end }}
