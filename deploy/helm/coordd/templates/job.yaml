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
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-job
  labels: { {{ include "coordd.labels" . }} }
spec:
  schedule: {{ quote $job.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  # A cloud that comes back later must not repeat a run that the other cloud has done.
  startingDeadlineSeconds: 60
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
                # The cloud that finds the lease held has nothing to do, which is not a failure.
                - --held-exit=0
                - --at-least={{ $job.atLeast }}
                - --
              args: {{ toJson $job.command }}
              env:
                - {name: COORDD_ADDR, value: "{{ include "coordd.service" . }}:{{ .Values.ports.grpc }}"}
                {{- include "coordd.tlsEnv" . | nindent 16 }}
                {{- range $job.env }}
                - {{ toJson . }}
                {{- end }}
              resources: {{ toJson $job.resources }}
              {{- include "coordd.containerSecurity" . | nindent 14 }}
              volumeMounts:
                - {name: coordd, mountPath: /opt/coordd, readOnly: true}
                - {name: tls, mountPath: /etc/coordd/tls, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: coordd, emptyDir: {}}
            - {name: tmp, emptyDir: {}}
            - name: tls
              secret: {secretName: {{ .Release.Name }}-job-tls, defaultMode: 0440}
{{- end }}
