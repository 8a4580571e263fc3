{{- if .Values.job.enabled }}
{{- $job := .Values.job }}
{{- if eq $job.serviceAccount .Values.serviceAccount }}{{ fail "job.serviceAccount must differ from serviceAccount, which can write to the arbiter" }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $job.serviceAccount }}
  labels: { {{ include "coordd.labels" . }} }
  annotations:
    {{- with $job.azureClientId }}
    azure.workload.identity/client-id: {{ quote . }}
    {{- end }}
    {{- with $job.serviceAccountAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
---
# The job does not take ca.crt from the members' Secret, because its node could then read their key.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-ca
  labels: { {{ include "coordd.labels" . }} }
data:
  ca.crt: {{ include "coordd.certificates" (list "tls.ca" (.Values.tls.ca | default "")) | quote }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-job
  labels: { {{ include "coordd.labels" . }} }
spec:
  schedule: {{ quote $job.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels: { {{ include "coordd.labels" . }}, app.kubernetes.io/component: job
            {{- if $job.azureClientId }}, azure.workload.identity/use: "true"{{ end }} }
        spec:
          restartPolicy: Never
          serviceAccountName: {{ quote $job.serviceAccount }}
          {{- include "coordd.pod" . | nindent 10 }}
          initContainers:
            - name: copy-coordd
              image: {{ include "coordd.image" . | quote }}
              args: [copy-to, /opt/coordd]
              {{- include "coordd.containerSecurity" . | nindent 14 }}
              volumeMounts: [{name: coordd, mountPath: /opt/coordd}]
          containers:
            - name: job
              image: {{ $job.image | default (include "coordd.image" .) | quote }}
              command:
                - /opt/coordd/coordd
                - run
                - {{ quote $job.lease }}
                # A Job's name ends with its scheduled minute, so both clouds have the same key. The
                # second waits for the first, and runs the command only if that did not complete.
                - --once=$(JOB_NAME)
                - --wait=forever
                {{- if $job.noRetry }}
                - --no-retry
                {{- end }}
                - --
              args: {{ toJson $job.command }}
              env:
                - {name: JOB_NAME, valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}}
                - {name: COORDD_ADDR, value: "{{ include "coordd.service" . }}:{{ .Values.ports.grpc }}"}
                - {name: COORDD_CA, value: /var/run/secrets/coordd/ca.crt}
                - {name: COORDD_AUTH_TOKEN_FILE, value: /var/run/secrets/coordd/token}
                {{- range $job.env }}
                - {{ toJson . }}
                {{- end }}
              resources: {{ toJson $job.resources }}
              {{- include "coordd.containerSecurity" . | nindent 14 }}
              volumeMounts:
                - {name: coordd, mountPath: /opt/coordd, readOnly: true}
                - {name: credentials, mountPath: /var/run/secrets/coordd, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: coordd, emptyDir: {}}
            - {name: tmp, emptyDir: {}}
            - name: credentials
              projected:
                sources:
                  - serviceAccountToken: {path: token, audience: coordd, expirationSeconds: 3600}
                  - configMap: {name: {{ .Release.Name }}-ca}
{{- end }}
