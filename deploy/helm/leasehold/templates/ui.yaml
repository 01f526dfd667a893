{{- include "leasehold.check" . }}
{{- if .Values.ui.enabled }}
{{- $labels := include "leasehold.labels" (list . "ui") }}
{{- $host := printf "%s-ui" (include "leasehold.name" .) }}
{{- $hosts := list $host (printf "%s.%s" $host .Release.Namespace) (printf "%s.%s.svc" $host .Release.Namespace) }}
{{- $isPrivate := include "leasehold.uiIsPrivate" . }}
{{- $pod := list . "ui" .Values.ui (dict "client" (and $isPrivate .Values.tls.clientSecret)) }}
{{- $needsCa := and .Values.tls.clientSecret (not $isPrivate) }}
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
        {{- if $needsCa }}
        - {name: ca, secret: {secretName: {{ quote .Values.tls.clientSecret }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
      containers:
        {{- if $isPrivate }}
        - args: [ui, "--listen=127.0.0.1:7600"]
        {{- else }}
        - args: [ui, "--listen=0.0.0.0:7600", "--host={{ concat $hosts .Values.ui.hosts | join "," }}"]
          ports:
            - {name: ui, containerPort: 7600}
          readinessProbe: {httpGet: {path: /, port: ui}, periodSeconds: 2, timeoutSeconds: 5}
        {{- end }}
          {{- include "leasehold.container" $pod | nindent 10 }}
            {{- if $needsCa }}
            - {name: ca, mountPath: /etc/leasehold/ca, readOnly: true}
            {{- end }}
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
